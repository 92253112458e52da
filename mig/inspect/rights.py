"""Determine the privileges of a tree's processes: capabilities, scheduling priority, OOM protection and groups."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence

from mig.kernel import procfs
from mig.model import Rights
from mig.sandbox import confinement

HARMLESS = 1 << 35
"""The capabilities that do not count as privileges: CAP_WAKE_ALARM, which systemd grants to every process of a local login."""
ORDINARY = {os.SCHED_OTHER, os.SCHED_BATCH, os.SCHED_IDLE}
"""The scheduling classes that need no privilege."""
_SETS = ("CapInh", "CapPrm", "CapEff", "CapAmb")
_NAMES = (
    "chown dac_override dac_read_search fowner fsetid kill setgid setuid setpcap linux_immutable net_bind_service net_broadcast net_admin "
    "net_raw ipc_lock ipc_owner sys_module sys_rawio sys_chroot sys_ptrace sys_pacct sys_admin sys_boot sys_nice sys_resource sys_time "
    "sys_tty_config mknod lease audit_write audit_control setfcap mac_override mac_admin syslog wake_alarm block_suspend audit_read "
    "perfmon bpf checkpoint_restore"
)
"""The capability names in numeric order; see capabilities(7)."""


def of(pid: int, status: procfs.Status) -> Rights:
    """Return the privileges of the process that an ordinary user could not have given it."""
    mask = 0
    for name in _SETS:
        mask |= int(status.fields.get(name, "0"), 16)
    mask &= ~HARMLESS
    out = Rights(caps=0 if mask and confinement.has_own_users(pid) else mask)
    try:
        if (st := procfs.stat(pid)).state == "Z" and status.threads <= 1:
            return out  # it never runs again. A restored zombie has CRIU's priority.
        out.nice = min(0, st.nice)
        out.oom_score_adj = min(0, procfs.oom_score_adj(pid))
        out.policies = sorted({os.sched_getscheduler(pid) & ~os.SCHED_RESET_ON_FORK} - ORDINARY)
    except (ProcessLookupError, PermissionError):
        pass  # it has ended; or it may not be looked into, which is a reason already
    return out


def together(all_rights: Iterable[Rights]) -> Rights:
    """Return the union of these privileges, which is what a tree of such processes has."""
    out = Rights()
    for r in all_rights:
        out.caps |= r.caps
        out.nice, out.oom_score_adj = min(out.nice, r.nice), min(out.oom_score_adj, r.oom_score_adj)
        out.policies = sorted({*out.policies, *r.policies})
    return out


def words(r: Rights) -> list[str]:
    """Return a user-facing description of each privilege in ``r``."""
    out = [names(r.caps)] if r.caps else []
    if r.nice:
        out.append(f"nice value {r.nice}")
    out += [f"real-time scheduling (class {p})" for p in r.policies]
    if r.oom_score_adj:
        out.append(f"it would be spared when memory runs out (oom_score_adj {r.oom_score_adj})")
    return out


def names(mask: int) -> str:
    """Format a capability mask as names, such as ``cap_chown, cap_net_raw``, or as a count if there are more than four."""
    known = _NAMES.split()
    found = [f"cap_{known[n]}" if n < len(known) else f"capability {n}" for n in range(mask.bit_length()) if mask >> n & 1]
    return ", ".join(found) if len(found) <= 4 else f"{len(found)} capabilities, {found[0]} among them"


def common_groups(processes: Sequence[procfs.Status]) -> list[int] | None:
    """Return the supplementary groups if all these processes have the same non-root user and the same groups, otherwise None."""
    first = processes[0]
    same = all((s.uids, s.gids, s.groups) == (first.uids, first.gids, first.groups) for s in processes)
    alone = len({*first.uids}) == len({*first.gids}) == 1 and first.uids[0]
    return list(first.groups) if same and alone else None
