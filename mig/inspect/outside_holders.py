"""Find the processes outside a tree that share its pipes, sockets, files or memory, in one pass over /proc.

For a regular file or one end of a pipe it only matters whether another process has it too. So the search ends at the tree's parent if that
does.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Collection

from mig.inspect import open_files
from mig.inspect.process import mapped_file
from mig.inspect.snapshot import FileKey, Holder, Mapping, Member, OpenFile
from mig.kernel import epolls, libc, mounts, process_scan, procfs
from mig.kernel.tty_devices import DEV_PTMX, pts_index
from mig.os_errors import suppress_unless_shortage

PAGERS = frozenset({"less", "more", "most", "pager"})
_names = process_scan.IdleCache(procfs.comm)


class OutsideHolders:
    """The outside processes that share something with a tree. See :class:`~mig.inspect.snapshot.TreeSnapshot` for the three maps."""

    def __init__(
        self, members: tuple[Member, ...], inside: Collection[int], *, guest: bool = False, among: Collection[int] | None = None
    ) -> None:
        """Scan all processes but those ``inside``, or only ``among`` these. For a ``guest`` only shared memory and named pipes count."""
        self.held: dict[str, list[Holder]] = {}
        self.same: dict[tuple[int, int], list[Holder]] = {}
        self.mapped: dict[FileKey, list[Holder]] = {}
        self._inside, self._among = set(inside), among
        self._tree = [m.pid for m in members]
        self._by_name: dict[str, OpenFile | None] = {}  # targets of which any holder counts
        self._by_file: dict[str, list[tuple[int, OpenFile]]] = {}  # targets of which holders of the same description count
        self._ptys: dict[str, int] = {}  # slaves of the tree's masters: name -> their file system
        self._memory: set[FileKey] = set()  # files of which any mapping counts
        self._read_only: set[FileKey] = set()  # named files in /dev/shm of which only writable mappings count, such as joblib's arrays
        self._unlinked: dict[str, set[FileKey]] = {}  # by target: files that would be copied, of which any descriptor counts too
        for m in members:
            self._want_memory(m)
            if guest:
                self._by_name |= {f.target: f for f in m.files if stat.S_ISFIFO(f.mode)}
            else:
                self._want_files(m)
        if not guest and among is None and members[0].ppid not in self._inside:
            self._settle_by_parent(members)
        if self._by_name or self._by_file or self._unlinked:
            self._scan_descriptors(None if guest else members[0])
        if self._memory or self._read_only:
            self._scan_maps()

    def _want_files(self, m: Member) -> None:
        for f in m.files:
            if deleted(f) or f.target.startswith("pipe:") or stat.S_ISFIFO(f.mode) or f.target.startswith("/memfd:"):
                self._by_name[f.target] = f
            elif f.socket is not None:
                self._by_name[f.target] = f
                if f.socket.peer:
                    self._by_name[f"socket:[{f.socket.peer}]"] = None
            elif f.target == epolls.EVENTPOLL and epolls.is_leftover(m.pid, f.fd, self._tree):
                continue
            elif f.target.startswith("anon_inode:") or has_shared_state(f):
                self._by_file.setdefault(f.target, []).append((m.pid, f))
            elif f.rdev == DEV_PTMX and stat.S_ISCHR(f.mode):
                self._by_file.setdefault(f.target, []).append((m.pid, f))
                slave = f"/dev/pts/{f.tty_index}"
                self._by_name[slave] = None
                self._ptys[slave] = mounts.device(m.pid, "/dev/pts")

    def _want_memory(self, m: Member) -> None:
        for v in m.mappings:
            if v.shared and not v.writable and v.path.startswith("/dev/shm/") and not v.path.endswith(" (deleted)"):
                self._read_only.add((v.dev, v.ino))
            elif is_shared_memory(v):
                self._memory.add((v.dev, v.ino))
                if v.path.endswith(" (deleted)"):
                    self._unlinked.setdefault(v.path, set()).add((v.dev, v.ino))
        for f in m.files:
            if is_unlinked_memory(f):
                self._memory.add(f.place)
                self._unlinked.setdefault(f.target, set()).add(f.place)

    def _settle_by_parent(self, members: tuple[Member, ...]) -> None:
        """Stop wanting the files and pipe ends that the root's parent has under the same number."""
        parent, outputs, uses = members[0].ppid, set[str](), dict[str, list[tuple[int, OpenFile]]]()
        for m in members:
            for f in m.files:
                if f.target.startswith("pipe:") or (has_shared_state(f) and not deleted(f)):
                    uses.setdefault(f.target, []).append((m.pid, f))
        for target, files in uses.items():
            modes, fds = {f.flags & os.O_ACCMODE for _, f in files}, {f.fd for _, f in files}
            with contextlib.suppress(OSError):  # the parent has no such descriptor, or has exited
                if any(libc.kcmp(pid, parent, libc.KCMP_FILE, f.fd, f.fd) for pid, f in files):
                    continue
                name = procfs.comm(parent)
                if len(self._by_file.get(target, ())) == len(files):
                    self.same |= {(pid, f.fd): [Holder(parent, name, f.fd)] for pid, f in self._by_file.pop(target)}
                elif target.startswith("pipe:") and modes in ({os.O_RDONLY}, {os.O_WRONLY}):
                    self.held[target] = [Holder(parent, name, fd, "w" if os.O_WRONLY in modes else "r") for fd in fds]
                    if os.O_WRONLY in modes:
                        outputs.add(target)
        pagers = [pid for pid, name in _names.scan(self._inside) if name in PAGERS] if outputs else []
        settled = list(self.held)
        for pid, targets in procfs.targets(pagers).items():
            for fd, target in targets.items():
                if target in outputs:
                    with contextlib.suppress(OSError):  # closed meanwhile
                        self._found_name(pid, fd, target)
        for target in settled:
            del self._by_name[target]

    def _scan_descriptors(self, root: Member | None) -> None:
        """The ancestors and the session of ``root`` are read with more care, as the likely holders of what it has inherited."""
        wanted = {*self._by_name, *self._by_file, *self._unlinked}
        paths = {target for target in wanted if target.startswith("/")}
        has_any_holder = not paths.isdisjoint([*self._by_name, *self._unlinked])

        def search(pid: int, targets: dict[int, str]) -> None:
            for fd, target in () if wanted.isdisjoint(targets.values()) else targets.items():
                with contextlib.suppress(OSError):  # closed meanwhile
                    self._found(pid, fd, target)

        def is_relative(pid: int) -> bool:
            return root is not None and (pid in ancestors or process_scan.session(pid) == root.sid)

        ancestors = set(process_scan.ancestors(root.pid) if root else ())
        for pid, targets in open_files.scan(
            self._inside, named=bool(paths), file_servers=has_any_holder, is_likely=is_relative, wanted=wanted, cached=not has_any_holder,
            among=self._among, inodes={f.ino for files in self._by_file.values() for _, f in files},
        ):  # fmt: skip
            search(pid, targets)
            if self._ptys:
                self._found_terminal(pid)
        if root and self._among is None and root.ppid not in self._inside:
            for tid, targets in procfs.targets(open_files.threads_with_own_table(root.ppid)).items():
                search(tid, targets)
        for holders in (*self.held.values(), *self.same.values(), *self.mapped.values()):
            holders[:] = dict.fromkeys(holders)

    def _found(self, pid: int, fd: int, target: str) -> None:
        if target in self._unlinked:
            self._found_unlinked(pid, fd, target)
        if target in self._by_name:
            self._found_name(pid, fd, target)
        elif target in self._by_file:
            self._found_file(pid, fd, target)

    def _found_unlinked(self, pid: int, fd: int, target: str) -> None:
        device, ino = libc.identity(f"/proc/{procfs.live_thread(pid)}/fd/{fd}")
        if (place := ((os.major(device), os.minor(device)), ino)) in self._unlinked[target]:
            self.mapped.setdefault(place, []).append(Holder(pid, procfs.comm(pid), fd))

    def _found_name(self, pid: int, fd: int, target: str) -> None:
        link = f"/proc/{procfs.live_thread(pid)}/fd/{fd}"
        ours = self._by_name[target]
        if ours is not None and ours.mode and libc.identity(link) != (ours.dev, ours.ino):
            return  # another file of that name, or another mount namespace
        if target in self._ptys and not self._same_ptys(pid, target):
            return
        bits = os.lstat(link).st_mode  # the link's own permissions tell how it was opened
        access = ("r" if bits & stat.S_IRUSR else "") + ("w" if bits & stat.S_IWUSR else "")
        self.held.setdefault(target, []).append(Holder(pid, procfs.comm(pid), fd, access))

    def _found_file(self, pid: int, fd: int, target: str) -> None:
        for owner, f in self._by_file[target]:
            if libc.kcmp(owner, procfs.live_thread(pid), libc.KCMP_FILE, f.fd, fd) == 0:
                self.same.setdefault((owner, f.fd), []).append(Holder(pid, procfs.comm(pid), fd))

    def _found_terminal(self, pid: int) -> None:
        try:
            st = procfs.stat(pid)
        except ProcessLookupError:
            return
        slave = f"/dev/pts/{pts_index(st.tty_nr)}"
        if slave in self._ptys and self._same_ptys(pid, slave):
            self.held.setdefault(slave, []).append(Holder(pid, st.comm))

    def _same_ptys(self, pid: int, slave: str) -> bool:
        """Return whether ``slave`` is the same terminal for process ``pid``. Containers have their own ptys with the same numbers."""
        ours, theirs = self._ptys[slave], mounts.device(pid, "/dev/pts")
        return not (ours and theirs) or ours == theirs

    def _scan_maps(self) -> None:
        numbers = {b" %d " % ino for _, ino in self._memory | self._read_only}
        for pid in process_scan.pids(self._inside) if self._among is None else self._among:
            with suppress_unless_shortage():  # it ended, or is not ours to look at
                with open(f"/proc/{(tid := procfs.live_thread(pid))}/maps", "rb") as f:
                    text = f.read()
                present, shared = {int(number) for number in numbers if number in text}, set()
                for v in map(procfs.parse_mapping, os.fsdecode(text).split("\n")[:-1]) if present else ():
                    file = mapped_file(tid, v) if v.ino in present else None
                    if file is not None and (file in self._memory or (file in self._read_only and v.perms[1::2] == "ws")):
                        shared.add(file)
                for file in shared:
                    self.mapped.setdefault(file, []).append(Holder(pid, procfs.comm(pid)))


def is_shared_memory(v: Mapping) -> bool:
    """Return whether it matters that another process maps the same file."""
    return v.shared and v.ino > 0 and (v.writable or v.path.startswith(("/dev/zero", "/memfd:", "/dev/shm/")))


def is_unlinked_memory(f: OpenFile) -> bool:
    """Return whether the descriptor is a memfd, or a file of /dev/shm that has lost its name."""
    return f.target.startswith(("/memfd:", "/dev/shm/")) and f.target.endswith(" (deleted)") and not f.nlink


def deleted(f: OpenFile) -> bool:
    """Return whether the descriptor is an unlinked regular file, of which another node could only have a copy."""
    return stat.S_ISREG(f.mode) and f.target.endswith(" (deleted)") and not f.target.startswith("/memfd:")


def has_shared_state(f: OpenFile) -> bool:
    """Return whether the descriptor is a regular file, whose offset and locks matter to others that share its open file description."""
    return stat.S_ISREG(f.mode) and not f.flags & os.O_PATH and not f.target.startswith("/memfd:") and not f.is_name_cache
