"""Describe the sandbox of a process tree from /proc, and find what of it a cell could not reproduce."""

from __future__ import annotations

import contextlib
import os
import socket
import stat
from collections.abc import Collection, Iterator, Mapping
from dataclasses import field
from functools import partial

from mig import paths
from mig.inspect.against.obstacle import Obstacle
from mig.inspect.against.terminals import is_terminal
from mig.inspect.snapshot import Member, OpenFile
from mig.kernel import mount_api, procfs, syscalls
from mig.kernel.tty_devices import DEV_PTMX
from mig.model import Sandbox
from mig.os_errors import suppress_unless_shortage
from mig.records import record
from mig.sandbox import confinement, mount_table, view
from mig.sandbox.confinement import Confinement
from mig.sandbox.devices import DEVICES, is_cells_device

_CARRIED = ("mnt", "user")
"""The namespaces that move with a guest."""
_GONE = (FileNotFoundError, ProcessLookupError, PermissionError)
"""The errors that /proc gives for a process that exits meanwhile."""
_DELETED = " (deleted)"


@record()
class Survey:
    """A tree's sandbox, if it has one, and the obstacles in it. ``outside`` has the PID and number of each descriptor whose file the
    view does not contain.
    """

    sandbox: Sandbox | None = None
    obstacles: list[Obstacle] = field(default_factory=list)
    outside: set[tuple[int, int]] = field(default_factory=set)


def at_home(members: Mapping[int, Member]) -> Survey:
    """Survey a tree that has never moved. ``members`` has its processes by PID, the root first. Raises ``ProcessLookupError``."""
    each, ours = _confinements(members), confinement.of(os.getpid())
    pid, root = next(iter(members.items()))
    if pid not in each or all(c == ours for c in each.values()):
        return Survey()
    its = each[pid]
    if foreign := _foreign(members, each, ours):
        return Survey(obstacles=foreign)
    if apart := [p for p, c in each.items() if c.other_namespaces(its)]:
        return Survey(obstacles=[Obstacle("inner-sandbox", members[apart[0]], _words(each[apart[0]].other_namespaces(its)))])
    own = its.other_namespaces(ours)
    found = Survey(sandbox := Sandbox())
    try:
        if "user" in own:
            found.obstacles += _user_namespace(members, each, sandbox)
        prefix = os.readlink(f"/proc/{pid}/root")
        is_whole = all(c.root == its.root for c in each.values())
        if "mnt" in own or (its.root != ours.root and is_whole and all(_is_inside(p, prefix) for p in each)):
            sandbox.view, sandbox.root = Sandbox.NAMESPACE if "mnt" in own else Sandbox.CHROOT, prefix
            table = mount_table.visible(mount_table.parse(view.mounts_of(pid if "mnt" in own else "self")))
            found.obstacles += _mounts(root, pid, table if "mnt" in own else mount_table.below(table, prefix), sandbox)
            found.obstacles += [Obstacle("inner-sandbox", members[p], "root directory") for p, c in each.items() if c.root != its.root][:1]
            _files(members, found, prefix, at_home=True)
        else:
            found.obstacles += _mixed_chroots({p: members[p] for p, c in each.items() if c.root != ours.root})
    except _GONE as e:
        raise ProcessLookupError(f"process {pid} has exited") from e
    return found


def in_cell(
    members: Mapping[int, Member], sandbox: Sandbox | None, arrived: Confinement, given: Collection[int], *, at_home: bool
) -> Survey:
    """Survey a guest, which had the confinement ``arrived`` after its restore. ``given``: the mounts of its descriptions from home."""
    each, found = _confinements(members), Survey(sandbox)
    has_view = sandbox is not None and bool(sandbox.view)
    for p, c in each.items():
        if what := c.other_namespaces(arrived):
            return Survey(sandbox, [Obstacle("new-namespace", members[p], _words(what))])
        if has_view and c.root != arrived.root:
            return Survey(sandbox, [Obstacle("new-namespace", members[p], "root directory")])
    if has_view and each:
        with contextlib.suppress(*_GONE):  # the root has just exited
            _files({p: members[p] for p in each}, found, "/", at_home=at_home, given=given)
    return found


def _words(namespaces: tuple[str, ...]) -> str:
    return f"{' and '.join(namespaces)} namespace"


def _confinements(members: Mapping[int, Member]) -> dict[int, Confinement]:
    each = {}
    for pid, m in members.items():
        if not (m.hidden or m.kernel_thread or m.pid == 1):
            with contextlib.suppress(*_GONE):
                each[pid] = confinement.of(pid)
    return each


def _foreign(members: Mapping[int, Member], each: Mapping[int, Confinement], ours: Confinement) -> list[Obstacle]:
    """Return an obstacle for the first process in a namespace that cannot move."""
    names = {p: [n for n in c.other_namespaces(ours) if n not in _CARRIED] for p, c in each.items()}
    return [Obstacle("namespace", members[p], " and ".join(what)) for p, what in names.items() if what][:1]


def _user_namespace(members: Mapping[int, Member], pids: Collection[int], sandbox: Sandbox) -> list[Obstacle]:
    """Note the tree's user namespace in ``sandbox``, or return why it cannot move."""
    pid, root = next(iter(members.items()))
    ids = set()
    for p in pids:
        with contextlib.suppress(ProcessLookupError):
            s = procfs.status(p)
            ids |= {(uid, gid, tuple(s.groups)) for uid in s.uids for gid in s.gids}
    maps = [[int(word) for word in procfs.read(f"/proc/{pid}/{name}").split()] for name in ("uid_map", "gid_map")]
    if len(ids) != 1 or any(words and words[1:] != [own, 1] for words, own in zip(maps, next(iter(ids)), strict=False)):
        return [Obstacle("id-map", root, "has other IDs than its user's own")]
    if not min(ids)[0]:
        return [Obstacle("id-map", root, "is root's")]
    sandbox.has_users, sandbox.may_set_groups = True, procfs.read(f"/proc/{pid}/setgroups").startswith(b"allow")
    sandbox.uid, sandbox.gid = (words[0] if words else -1 for words in maps)
    return []


def _is_inside(pid: int, root: str) -> bool:
    """Return whether the program, libraries and working directory of ``pid`` are all below its root directory ``root``."""
    try:
        names = [os.readlink(f"/proc/{pid}/cwd"), *(m.path for m in procfs.maps(pid) if _is_file(m.path))]
    except _GONE:
        return True
    return all(mount_table.is_below(name, root) for name in names)


def _is_file(name: str) -> bool:
    return name.startswith("/") and not name.startswith(("/memfd:", "/SYSV")) and name != "/dev/zero" + _DELETED


def _mixed_chroots(members: Mapping[int, Member]) -> Iterator[Obstacle]:
    """Yield an obstacle for a chroot that CRIU restores inside home's tree, where a host cannot provide its mounts or devices."""
    table = mount_table.visible(mount_table.parse(view.mounts_of("self")))
    for pid, m in members.items():
        with contextlib.suppress(*_GONE):
            root = os.readlink(f"/proc/{pid}/root")
            special = [x.where for x in table if x.where != root and mount_table.is_below(x.where, root)]
            if special := special + [f"{root}{name}" for name in _devices(pid, [])]:
                yield Obstacle("mixed-chroot", m, root, special[0])
                return


def _mounts(root: Member, pid: int, table: list[mount_table.Mount], sandbox: Sandbox) -> list[Obstacle]:
    """Note the view's procfs and devices in ``sandbox``, and return the obstacles among its mounts."""
    sandbox.proc, sandbox.devices = mount_table.proc_access(table), _devices(pid, table)
    if sandbox.view == Sandbox.CHROOT:
        sandbox.mounts = view.describe(table)
    if what := mount_table.unlike_a_cell(table):
        return [Obstacle("sandbox-proc", root, what)]
    if alias := mount_table.conflicting_alias(table, partial(_is_placeholder, pid)):
        return [Obstacle("mount-alias", root, *alias)]
    return []


def _is_placeholder(pid: int, path: str) -> bool:
    """Return whether ``path`` in the view of ``pid`` is empty and only root may use it.

    systemd mounts such directories and files read-only in every service with a mount namespace, as at /run/credentials.
    """
    with contextlib.ExitStack() as stack, suppress_unless_shortage():
        stack.callback(os.close, root := os.open(f"/proc/{pid}/root", os.O_PATH | os.O_CLOEXEC))
        stack.callback(os.close, fd := syscalls.open_in_root(root, path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
        if not (st := os.fstat(fd)).st_uid and not st.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            return not (os.listdir(f"/proc/self/fd/{fd}") if stat.S_ISDIR(st.st_mode) else st.st_size)
    return False


def _devices(pid: int, table: list[mount_table.Mount]) -> list[str]:
    """Return the paths of the standard devices that process ``pid`` can open, and /dev/pts if that is mounted."""
    pts = mount_table.at(table, "/dev/pts")
    found = ["/dev/pts"] if pts is not None and pts.kind == "devpts" and "nodev" not in pts.options else []
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, root := os.open(f"/proc/{pid}/root", os.O_PATH | os.O_CLOEXEC))
        for name, number in DEVICES.items():
            with suppress_unless_shortage():
                stack.callback(os.close, fd := syscalls.open_in_root(root, name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
                if stat.S_ISCHR((st := os.fstat(fd)).st_mode) and st.st_rdev == number and not os.fstatvfs(fd).f_flag & os.ST_NODEV:
                    found.append(name)
    return found


def _files(members: Mapping[int, Member], found: Survey, prefix: str, *, at_home: bool, given: Collection[int] | None = None) -> None:
    """Add the obstacles among the files of a tree with a view to ``found``, and the descriptors that lead out of the view."""
    first = next(iter(members))
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, root := os.open(f"/proc/{first}/root", os.O_PATH | os.O_CLOEXEC))
        stack.callback(os.close, home := os.open("/", os.O_PATH | os.O_CLOEXEC))
        top = mount_api.place(f"/proc/{first}/root")[0]

        def is_found(link: str) -> bool:
            try:
                name = os.readlink(link)
                if name.startswith(paths.CELL_SHM) or (not at_home and mount_api.place(link)[0] == top):
                    return True  # known without asking home
            except _GONE:
                return True  # closed meanwhile
            return _leads_to(root, link, prefix) if not name.endswith(_DELETED) else _is_mount_of(root, link, name, prefix)

        def is_in_view(link: str) -> bool:
            return is_found(link) or is_found(link)  # the process runs, and may have changed the link during the first look

        for pid, m in members.items():
            for link, name in _held(pid).items():
                if not is_in_view(link):
                    found.obstacles.append(Obstacle("outside-view", m, name))
                    break
            for f in m.files:
                link = f"/proc/{pid}/fd/{f.fd}"
                if o := _special(m, f, prefix, at_home=at_home):
                    found.obstacles.append(o)
                elif at_home and stat.S_ISFIFO(f.mode) and f.nlink and not _leads_to(home, link, "/"):  # its other users are found by name
                    found.obstacles.append(Obstacle("sandbox-file", m, f"the named pipe {f.target}", fd=f.fd))
                elif _is_file(f.target) and not stat.S_ISCHR(f.mode) and f.mnt_id not in (given or ()) and not is_in_view(link):
                    if given is None and stat.S_ISREG(f.mode) and not f.flags & os.O_PATH and _leads_to(home, link, "/"):
                        found.outside.add((pid, f.fd))
                    else:
                        found.obstacles.append(Obstacle("outside-view", m, f.target))


def _held(pid: int) -> dict[str, str]:
    """Return the links in /proc to the working directory and to each mapped file of ``pid``, with their targets."""
    try:
        mapped = {m.path: f"/proc/{pid}/map_files/{m.start:x}-{m.end:x}" for m in procfs.maps(pid) if _is_file(m.path)}
        return {f"/proc/{pid}/cwd": os.readlink(f"/proc/{pid}/cwd")} | {link: name for name, link in mapped.items() if name != "/dev/zero"}
    except _GONE:
        return {}


def _leads_to(root: int, link: str, prefix: str) -> bool:
    if (fd := view.open_same(root, link, prefix)) >= 0:
        os.close(fd)
    return fd >= 0 or not os.path.lexists(link)


def _is_mount_of(root: int, link: str, name: str, prefix: str) -> bool:
    """Return whether the deleted file ``link`` was on the mount that has its directory in the view, where CRIU creates it again."""
    if not mount_table.is_below(name, prefix):
        return False
    with contextlib.ExitStack() as stack:
        try:
            directory = os.path.dirname(mount_table.relative(name, prefix))
            stack.callback(os.close, fd := syscalls.open_in_root(root, directory, os.O_PATH | os.O_CLOEXEC))
            return mount_api.place(f"/proc/self/fd/{fd}")[0] == mount_api.place(link)[0]
        except FileNotFoundError:
            return True  # CRIU creates the directory too
        except OSError:
            return False


def _special(m: Member, f: OpenFile, prefix: str, *, at_home: bool) -> Obstacle | None:
    """Return the obstacle, if any, in a descriptor that CRIU cannot open again through the view."""
    name = mount_table.relative(f.target, prefix) if mount_table.is_below(f.target, prefix) else f.target
    if (s := f.socket) is not None and s.family == socket.AF_UNIX and s.bound and not s.where.startswith("@"):
        return Obstacle("sandbox-file", m, f"the unix socket {s.where}", fd=f.fd)
    if f.rdev == DEV_PTMX and stat.S_ISCHR(f.mode) and at_home:
        return Obstacle("sandbox-file", m, "the master of a terminal", fd=f.fd)
    if stat.S_ISCHR(f.mode) and (is_terminal(f.rdev) or f.rdev in DEVICES.values()) and not is_cells_device(name.removesuffix(_DELETED)):
        return Obstacle("sandbox-file", m, f"the device {name}", fd=f.fd)
    return None
