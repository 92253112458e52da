"""Plan the placeholder processes that represent the guest's parent, session leader and process group leaders in a cell. No I/O.

CRIU gives the root of a restored tree CRIU's own parent (``rst_sibling``) and, for a shell job, CRIU's own session and process group. So
CRIU must run as a child of a process with the PID of the guest's parent, in a session and a group with the right IDs. Only a process
with that very PID can create such a session or group.

A guest that leads its own session gets its controlling terminal from CRIU after its children are created. Those children are in the
session but have no terminal, because the kernel passes it on only at fork.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise

from mig.cell.namespaces.spec import CellError
from mig.model import ProcessFacts

SPAN = 64
"""Number of free PIDs needed after the CRIU worker's PID, for CRIU's own helpers."""
RESERVED = 300
"""The lowest PID that the kernel allocates after wrapping around."""
COMMON_PID_MAX = 32768
"""The default kernel.pid_max of many systems. Higher PIDs cannot be restored there, so they are avoided where possible."""


@dataclass(frozen=True)
class Ancestors:
    """The PIDs of the processes around a guest in its cell. Init (PID 1) may itself be the parent or the leader.

    * ``leader``: the session leader (0: the guest itself, or none). ``parent``: the guest's parent.
    * ``leads_group``: whether the parent leads a process group. ``joins``: the group that the parent joins (0: none).
    * ``group_leaders``: other process group leaders. ``group``: the group that CRIU joins (0: its parent's). ``worker``: CRIU.
    * ``background``: a group that can own the terminal while the guest is in the background (0: none known).
    """

    leader: int
    parent: int
    leads_group: bool
    joins: int
    group_leaders: tuple[int, ...]
    group: int
    worker: int
    background: int

    @property
    def host(self) -> int:
        """The PID (1 for init) of the session member that forks the group leaders and CRIU."""
        return self.parent if self.parent != 1 or self.leader in (0, 1) else self.leader


def plan(facts: ProcessFacts, pid_max: int, first_pid: int = 0) -> Ancestors:
    """Plan the placeholder processes for a guest. Raises :class:`CellError` if a required PID is unavailable.

    ``first_pid`` starts the cell's PID range, if it has one. CRIU gets that PID, and the kernel continues from there.
    """
    tree = set(facts.tree) | {facts.pid}
    taken = tree | set(facts.tids)
    parent = facts.ppid if facts.ppid > 1 else 1
    leader = facts.sid if facts.sid > 0 and facts.sid != facts.pid else 0
    outer_group = facts.pgid if facts.pgid > 0 and facts.pgid not in tree else 0
    outer_foreground = facts.tpgid if leader and facts.tty_nr and facts.tpgid > 0 and facts.tpgid not in tree else 0
    groups = {g for g in (outer_group, outer_foreground) if g and g != leader}
    leads_group = parent in groups
    joins = outer_group if parent != 1 and parent != leader and not leads_group else 0
    group_leaders = tuple(sorted(groups - {parent, 1}))
    needed = {p for p in (leader, parent, *group_leaders) if p > 1}
    if clash := needed & taken:
        raise CellError("family", f"process {min(clash)} is wanted both for the guest and for a process at home")
    highest = max(needed | taken)
    if highest >= pid_max:
        raise CellError(
            "family",
            f"pid {highest} is out of reach: this node has kernel.pid_max {pid_max}",
            hint="raise it: sysctl kernel.pid_max=4194304",
        )
    own = facts.pgid
    background = next((g for g in (outer_foreground, leader) if g and g != own), 0)
    worker = first_pid or free_span(needed | taken, min(pid_max, COMMON_PID_MAX) if highest < COMMON_PID_MAX - SPAN else pid_max)
    return Ancestors(leader, parent, leads_group, joins, group_leaders, outer_group, worker, background)


def free_span(taken: set[int], limit: int) -> int:
    """Return the middle of the longest range of free PIDs below ``limit``.

    The middle leaves a margin, because the guest may still create threads at home, whose PIDs follow the last ones allocated there.
    """
    edges = [RESERVED, *sorted(p for p in taken if RESERVED < p < limit), limit]
    width, start = max((b - a, a) for a, b in pairwise(edges))
    if width < 2 * SPAN:
        raise CellError("family", f"no run of {2 * SPAN} free pids below {limit} is left for CRIU")
    return start + width // 2
