"""The ``none`` policy: jobs start at home and move only when a user orders it."""

from __future__ import annotations

from mig.economy.policies.base import Policy


class Stay(Policy):
    """The policy that never moves a process automatically."""
