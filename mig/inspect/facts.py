"""Collect everything that a move needs to know about a process tree, from /proc and without disturbing the processes.

This costs about a millisecond per process, plus one pass over all descriptors on the machine if something may be shared.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import os
import time
from collections.abc import Callable, Collection
from pathlib import Path

from mig.channels import logs
from mig.channels.desktop import X11
from mig.cpu import features, programs
from mig.inspect import device_users, own_sockets, process, rights, sandbox, sandbox_survey, sockets, sysv, unreachable
from mig.inspect.against.pipes import is_two_way, pipe_direction
from mig.inspect.against.sockets import is_carried, is_in_network
from mig.inspect.outer_terminals import count, outer_terminals
from mig.inspect.outside_holders import PAGERS, OutsideHolders, has_shared_state
from mig.inspect.reasons import cannot_move, sentences
from mig.inspect.snapshot import FileKey, Socket, TreeSnapshot
from mig.kernel import libc, mounts, pidfd, procfs, semaphore_files, uts
from mig.model import FIRST_REMOTE_ID, External, ProcessFacts, SharedFile, twin_key
from mig.os_errors import suppress_unless_shortage
from mig.sandbox.confinement import Arrived

TICKS = os.sysconf("SC_CLK_TCK")


_MAX_INSPECTIONS = 8
"""Maximum number of inspections of a tree that keeps forking or connecting, before an obstacle is accepted as real."""
_LASTING = ("namespace", "inner-sandbox", "new-namespace", "id-map", "mixed-chroot", "sandbox-proc", "mount-alias")
"""The obstacles that no further inspection removes."""
_PAUSE_S = 0.001
"""Seconds added to the delay before each further inspection, so that the tree gets CPU time to change."""


def gather(
    pid: int, *, guest: bool = False, at_home: bool = False, known_pipes: dict[str, int] | None = None, ignore: Collection[int] = (),
    asker: int = 0, frozen: bool = False, homes_network: bool = True, by_hand: bool = False, other_mounts: Collection[int] = (),
    orphans: Callable[[], list[int]] = list, semaphores: Collection[str] = (), arrived: Arrived | None = None, at_exec: bool = False,
) -> ProcessFacts:  # fmt: skip
    """Return the facts of ``pid`` (in our PID namespace) and its descendants, including every reason against moving them.

    A keeper inspects its guest with ``guest=True``. The facts then use the guest's own PIDs, which are those at home, and outside
    processes are ignored, except ``at_home`` for shared mappings. ``known_pipes`` maps the link targets of what the keeper proxies
    (``pipe:[INO]``) to external IDs.

    * ``ignore``: outside processes that do not count as holders, such as our helpers with duplicated descriptors.
    * ``asker``: the PID that requested the move. If it is in the tree it is reported, and its descriptors are not.
    * ``frozen``: the tree is frozen, so one inspection is enough.
    * ``homes_network``: whether a guest uses home's network.
    * ``by_hand``: the user requested the move.
    * ``other_mounts``: IDs of mounts outside the tree's namespace on which it may have files open.
    * ``orphans`` returns the processes of a guest whose parents have exited. They and their descendants count as members of the tree.
    * ``semaphores``: the keys of those that a guest has shared with processes at home since its first move.
    * ``arrived``: a guest's sandbox and namespaces as they were restored. Without it they are not examined.
    * ``at_exec``: the process is about to call exec, so its memory and its close-on-exec descriptors do not count.

    Raises ``ProcessLookupError`` if there is no such process.
    """
    for n in range(1 if frozen else _MAX_INSPECTIONS):
        time.sleep(n * _PAUSE_S)
        facts = _inspect(
            pid, guest, at_home, known_pipes or {}, ignore, asker, homes_network, by_hand, other_mounts, orphans, semaphores, arrived,
            at_exec,
        )  # fmt: skip
        facts.passing = bool(facts.reasons) and facts.passing
        if not facts.passing:
            break
    return facts


def _inspect(
    pid: int, guest: bool, at_home: bool, known: dict[str, int], ignore: Collection[int], asker: int, homes_network: bool, by_hand: bool,
    other_mounts: Collection[int], orphans: Callable[[], list[int]], semaphores: Collection[str], arrived: Arrived | None, at_exec: bool,
) -> ProcessFacts:  # fmt: skip
    before = procfs.tree(pid, adopted := orphans())
    scene, seen = _scene(pid, adopted, guest, at_home, known, ignore, asker, homes_network, at_exec)
    scene = dataclasses.replace(scene, by_hand=by_hand, mounts=scene.mounts and scene.mounts.union(other_mounts))
    scene = dataclasses.replace(scene, semaphores=_semaphores(scene, semaphores))
    outer, status = list(seen), list(seen.values())
    scene, found = _sandbox(scene, seen, arrived, other_mounts, at_home=at_home)
    externals = _pipes(scene, known, {m.pid: p for p, m in zip(outer, scene.members, strict=True)})
    externals += _services(scene, known, len(externals))
    free_id = max([-1, *(i for i in (known.values() if guest else (e.id for e in externals)) if i < FIRST_REMOTE_ID)]) + 1
    externals += outer_terminals(scene, outer, known, free_id)
    shared = _shared_files(scene, found.outside, has_view=found.sandbox is not None and bool(found.sandbox.view))
    st = procfs.stat(pid)
    root = scene.root
    each = [rights.of(p, s) for p, s in seen.items()]
    has = rights.together(each)
    facts = ProcessFacts(
        pid=root.pid,
        start=st.start,
        boot=pidfd.boot_id(),
        comm=root.comm,
        uid=status[0].uids[0],
        gid=status[0].gids[0],
        ppid=_inner(st.ppid) if guest else st.ppid,
        pgid=root.pgid,
        sid=root.sid,
        tty_nr=st.tty_nr,
        tpgid=_inner(st.tpgid) if guest else st.tpgid,
        tree=[m.pid for m in scene.members],
        tids=[t for p in outer for t in _threads(p, guest)],
        uids=sorted({u for s in status for u in s.uids}),
        gids=sorted({g for s in status for g in (*s.gids, *s.groups)}),
        groups=rights.common_groups(status),
        rights=has,
        hostname="" if guest else os.uname().nodename,
        domainname="" if guest else uts.domain_name(),
        rss=sum(_memory(s.fields) for s in status),
        cpu_s=procfs.cpu_s_of(outer),
        age_s=time.clock_gettime(time.CLOCK_BOOTTIME) - st.start / TICKS,
        externals=externals,
        shared_files=shared if guest or found.sandbox is None else _distinct(shared),
        sandbox=found.sandbox,
        privileges=[f"{m.comm} ({m.pid}): {what}" for m, r in zip(scene.members, each, strict=True) for what in rights.words(r)],
        terminals=count(scene),
        semaphores=sorted(semaphore_files.key(*place) for place in scene.semaphores),
        uses="" if guest or at_exec or (cpu := features.here()) is None else programs.together(programs.started_here(outer, cpu)).text,
        connected=any(is_in_network(f) for m in scene.members for f in m.files),
        loopback6=any(f.socket and is_in_network(f) and " ::1:" in f" {f.socket.where}" for m in scene.members for f in m.files),
        is_in_proc=any(m.cwd == "/proc" or any(f.target == "/proc" for f in m.files) for m in scene.members),
        may_signal=None if guest else [p for p in sorted({st.ppid, st.pgid, st.sid}) if p > 1 and _may_signal(status[0], p)],
        stack_limit=_stack_limit(outer),
        reasons=sentences(found.obstacles) + cannot_move(scene),
        compares=device_users.reasons({p: {f.fd: f.target for f in m.files} for p, m in zip(outer, scene.members, strict=True)}),
    )
    # A child born meanwhile looks like an outside process, and one that has not called exec yet shares its parent's memory.
    is_changing = (
        any(m.borrows_memory_of for m in scene.members)
        or _has_unowned_peer(scene)
        or procfs.tree(pid, orphans()) != before
        or _holder_exited(scene)  # asked last: a child that the tree has no more has ended by then
    )
    if not any(o.kind in _LASTING for o in found.obstacles):
        facts.passing = is_changing and not scene.root.shut_in
    elif is_changing:  # no further inspection follows, and the other reasons may be false
        facts.reasons = sentences(found.obstacles)
    return facts


def _sandbox(
    scene: TreeSnapshot, seen: dict[int, procfs.Status], arrived: Arrived | None, given: Collection[int], *, at_home: bool
) -> tuple[TreeSnapshot, sandbox_survey.Survey]:
    """Survey the tree's sandbox, and return it with a snapshot that tells which processes have restricted themselves further."""
    members = dict(zip(seen, scene.members, strict=True))
    if not scene.guest:
        found = sandbox_survey.at_home(members)
    else:
        found = sandbox_survey.Survey() if arrived is None else sandbox_survey.in_cell(members, *arrived, given, at_home=at_home)
    has_owner = found.sandbox is None and rights.common_groups(list(seen.values())) is not None
    if not has_owner and (at_home or not scene.guest) and (denied := list(unreachable.obstacles(members, found.sandbox))):
        found.obstacles = denied[:1] + [o for o in found.obstacles if o.kind != "outside-view"]  # the survey was denied too
    if found.obstacles or (found.sandbox is not None and found.sandbox.view):
        scene = dataclasses.replace(scene, mounts=None)  # a sandbox may have files of other mount namespaces; the survey judges them
    if found.obstacles or (scene.guest and found.sandbox is None):  # CRIU itself fails in any other guest that uses Landlock
        return scene, found
    probed = list(members.values())
    for i, (p, m) in enumerate(members.items()):
        by = sandbox.shut_in(p, seen[p], strict=found.sandbox is not None) if m.exe else ""
        if by and not (scene.guest and by == sandbox.BY[sandbox.FILTER]):
            probed[i] = dataclasses.replace(m, shut_in=by)
            if not i:
                break  # its children have inherited it
    return dataclasses.replace(scene, members=tuple(probed)), found


def _scene(
    pid: int, orphans: list[int], guest: bool, at_home: bool, known: dict[str, int], ignore: Collection[int], asker: int,
    homes_network: bool, at_exec: bool,
) -> tuple[TreeSnapshot, dict[int, procfs.Status]]:  # fmt: skip
    """Return the snapshot of the tree, and each member's status by its PID in our namespace."""
    members = []
    outer: dict[int, procfs.Status] = {}
    diag = sockets.UnixDiag(pid)
    try:
        for p in [pid] if pid == 1 else procfs.tree(pid, orphans):  # init never moves, and its tree is the whole machine
            try:
                status = procfs.status(p)
                m = process.member(p, status, guest=guest, diag=diag, at_exec=at_exec)
            except ProcessLookupError:
                if p == pid:
                    raise  # a child may end while we look, the root may not
            else:
                members.append(m)
                outer[p] = status
    finally:
        diag.close()
    if guest:  # /proc shows a parent only by its PID in our namespace
        inner = {p: m.pid for p, m in zip(outer, members, strict=True)}
        members[1:] = [dataclasses.replace(m, ppid=inner.get(m.ppid, 0)) for m in members[1:]]
    tree = tuple(members)
    ids, huge = _mounts(pid)
    used = sysv.used(list(outer))
    objects = {m.pid: used[p] for m, p in zip(tree, outer, strict=True) if p in used}
    inside = {*outer, *ignore}
    if guest:
        around = OutsideHolders(tree if at_home else (), inside, guest=True)
        # nobody else can reach a socket in a cell
        return TreeSnapshot(
            tree, around.held, mapped=around.mapped, mounts=ids, hugetlbfs=huge, guest=True, known_pipes=known, own_sockets=True,
            sysv=objects, homes_network=homes_network,
            orphans=frozenset(m.pid for m, p in zip(tree, outer, strict=True) if p in orphans),
        ), outer  # fmt: skip
    around = OutsideHolders(tree, inside)
    return TreeSnapshot(
        tree, around.held, around.same, around.mapped, ids, huge, own_sockets=own_sockets.declared(pid), asker=asker, sysv=objects
    ), outer  # fmt: skip


def _semaphores(scene: TreeSnapshot, known: Collection[str]) -> frozenset[FileKey]:
    """Return the semaphores that stay at home: those that the tree only maps and others use too, or for a guest the ``known`` ones."""
    mapped = {(v.dev, v.ino) for m in scene.members for v in m.mappings if v.semaphore}
    mapped -= {f.place for m in scene.members for f in m.files}
    return frozenset(p for p in mapped if (semaphore_files.key(*p) in known if scene.guest else p in scene.mapped))


def _has_unowned_peer(scene: TreeSnapshot) -> bool:
    """Return whether a Unix socket's peer has no known holder, which suggests that it was opened or closed during the inspection."""
    ends = {f"socket:[{f.socket.peer}]" for m in scene.members for f in m.files if f.socket and f.socket.peer}
    return any(e not in scene.held for e in ends - scene.targets)


def _holder_exited(scene: TreeSnapshot) -> bool:
    """Return whether an outside holder has exited since it was found, as a short-lived child of the tree does."""
    found = {h.pid for kind in (scene.held, scene.same, scene.mapped) for holders in kind.values() for h in holders}
    return any(not os.path.exists(f"/proc/{p}") for p in found)


def _mounts(pid: int) -> tuple[frozenset[int] | None, tuple[str, ...]]:
    """Return the mount IDs in the namespace of ``pid`` (None if its root hides some), and the hugetlbfs mount points."""
    with suppress_unless_shortage():  # a zombie has no mounts; those of a hidden process are not ours to see
        whose = "self" if procfs.ns(pid, "mnt") == procfs.ns(os.getpid(), "mnt") else str(pid)
        known = mounts.parse_info(Path(f"/proc/{whose}/mountinfo").read_bytes())
        partial = whose != "self" and os.readlink(f"/proc/{pid}/root") != "/"
        return None if partial else frozenset(number for number, _ in known), tuple(m.where for _, m in known if m.kind == "hugetlbfs")
    return None, ()


def _stack_limit(pids: list[int]) -> int | None:
    highest = 0
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            if (limit := procfs.soft_limit(pid, "stack size")) is None and procfs.state(pid) not in (None, "Z"):
                return None
            highest = max(highest, limit or 0)
    return highest


def _may_signal(sender: procfs.Status, pid: int) -> bool:
    """Return whether the sender's real or effective user ID is the real or saved one of process ``pid``, as kill(2) requires."""
    try:
        real, _, saved, _ = procfs.status(pid).uids
    except ProcessLookupError:
        return False
    return not {real, saved}.isdisjoint(sender.uids[:2])


def _inner(pid: int) -> int:
    """Return a process's PID in its innermost namespace, or 0 if it has exited. 0 and -1 are returned unchanged."""
    if pid <= 0:
        return pid
    try:
        return procfs.inner(pid)
    except ProcessLookupError:
        return 0


def _threads(pid: int, guest: bool) -> list[int]:
    try:
        tids = procfs.threads(pid)
    except ProcessLookupError:
        return []
    return [n for t in tids if (n := _inner_thread(pid, t))] if guest else tids


def _inner_thread(pid: int, tid: int) -> int:
    try:
        return procfs.inner(pid, tid)
    except ProcessLookupError:
        return 0  # it ended meanwhile


def _memory(fields: dict[str, str]) -> int:
    """Return the number of bytes that a move has to transfer: anonymous, shared and swapped-out memory."""
    return sum(int(fields[k].split()[0]) * 1024 for k in ("RssAnon", "RssShmem", "VmSwap") if k in fields)


def _pipes(scene: TreeSnapshot, known: dict[str, int], outer: dict[int, int]) -> list[External]:
    """Return the pipes whose other end is outside the tree (for a guest: those that its keeper proxies). CRIU dumps all others.

    A pipe whose other end is not found counts too: its holder may be in an outer PID namespace, and if there is none, the proxy passes
    on EOF or EPIPE.
    """
    holders: dict[tuple[str, str], list[list[int]]] = {}
    for m in scene.members:
        for f in m.files:
            if f.target.startswith("pipe:"):
                own = "w" if f.flags & os.O_ACCMODE else "r"
                direction = own if is_two_way(scene, f.target) else pipe_direction(scene, f.target)
                holders.setdefault((f.target, direction), []).append([m.pid, f.fd])
    out: list[External] = []
    for (target, direction), inside in holders.items():
        two_way = direction == "w" and is_two_way(scene, target)
        key = twin_key(target) if two_way else target
        if scene.guest and key not in known:
            continue
        others = scene.held.get(target, [])
        if direction == "rw":
            continue  # both ends are inside; those that others hold too are among the reasons
        shared = any(direction in h.access for h in others)
        capacity = _capacity(outer[inside[0][0]], inside[0][1])
        e = External(known.get(key, len(out)), "pipe", key, direction, inside, shared, alone=not others, capacity=capacity)
        e.mirrored, e.two_way = direction == "r" and bool(scene.semaphores), two_way
        e.paged = direction == "w" and any("r" in h.access and h.comm in PAGERS for h in others)
        out.append(e)
    return out


def _capacity(pid: int, fd: int) -> int:
    """Return the size of the pipe behind a descriptor of ``pid``, or 0 if that was closed meanwhile or may not be duplicated."""
    with suppress_unless_shortage():
        copy = libc.pidfd_getfd(pid, fd)
        try:
            return fcntl.fcntl(copy, fcntl.F_GETPIPE_SZ)
        finally:
            os.close(copy)
    return 0


def _services(scene: TreeSnapshot, known: dict[str, int], free_id: int) -> list[External]:
    """Return the tree's Unix socket connections to services that stay at home."""
    holders: dict[str, list[list[int]]] = {}
    ends: dict[str, Socket] = {}
    for m in scene.members:
        for f in m.files:
            if f.socket is not None and is_carried(scene, f):
                holders.setdefault(f.target, []).append([m.pid, f.fd])
                ends[f.target] = f.socket
    return [
        External(
            known.get(t, free_id + n), "socket", t, "rw", holders[t], type=s.type, x11=not scene.guest and bool(X11.search(s.where)),
            is_log=not scene.guest and logs.is_log(s.where, s.type),
        )
        for n, (t, s) in enumerate(ends.items())
    ]  # fmt: skip


def _distinct(shared: list[SharedFile]) -> list[SharedFile]:
    """Return the first descriptor of each open file description. Probing a sandbox takes longer than many a child lives."""
    out: list[SharedFile] = []
    for f in shared:
        if not any((o.dev, o.ino) == (f.dev, f.ino) and _is_same(o, f) for o in out):
            out.append(f)
    return out


def _is_same(first: SharedFile, other: SharedFile) -> bool:
    try:
        return libc.kcmp(first.pid, other.pid, libc.KCMP_FILE, first.fd, other.fd) == 0
    except OSError:
        return not os.path.lexists(f"/proc/{other.pid}/fd/{other.fd}")  # closed meanwhile, so there is nothing to carry


def _shared_files(scene: TreeSnapshot, outside: Collection[tuple[int, int]], *, has_view: bool) -> list[SharedFile]:
    """Return the descriptors whose descriptions stay at home.

    With a view, CRIU dumps those as external by mount and inode. That includes a second description, as Slurm opens for standard error.
    """
    files = [(m.pid, f) for m in scene.members for f in m.files]
    shared = {(pid, f.fd) for pid, f in files if (has_shared_state(f) and (pid, f.fd) in scene.same) or (pid, f.fd) in outside}
    alike = {(f.mnt_id, f.ino, f.flags) for pid, f in files if has_view and (pid, f.fd) in shared}
    shared |= {(pid, f.fd) for pid, f in files if (f.mnt_id, f.ino, f.flags) in alike}
    return [SharedFile(pid, f.fd, f.dev, f.ino, f.flags, f.pos) for pid, f in files if (pid, f.fd) in shared]
