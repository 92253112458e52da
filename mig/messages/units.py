"""Home agent to keeper, about the cgroups of the guest's deputy.

These messages use the connection of :mod:`mig.messages.home`.
"""

from __future__ import annotations

from dataclasses import field

from mig.kernel.cgroup_limits import Limits
from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Cgroups(Message):
    """The directories of the deputy's cgroups."""

    v2: str = ""
    """The cgroup v2 directory; empty for the root."""
    v1: list[str] = field(default_factory=list)
    """One directory for each cgroup v1 hierarchy except that of the cpu controller."""
    v1_cpu: str = ""


@record(frozen=True, kw_only=True)
class Unit(Message, op="unit", by="the agent"):
    """The state of the deputy's cgroups; sent after an arrival and at each change."""

    limits: Limits
    frozen: bool = False
