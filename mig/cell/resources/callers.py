"""Answer home's queries about the guest thread that issued a file request (:mod:`mig.homefs.callers`)."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import Awaitable, Callable

from mig import losses, timeouts
from mig.cell.guest import Guest
from mig.cell.resources.stale_appends import MAX_BUFFERS
from mig.cell.resources.tracers import Tracers
from mig.homefs.callers import (
    AT_OFFSET,
    AT_POSITION,
    BY_DESCRIPTOR,
    BY_NAME,
    CLOSED_PIPE,
    CONNECTS,
    CREATES,
    EXECUTES,
    IS_TOO_LONG,
    LINKS_TO_PROC,
    LINKS_TO_ROOT,
    LOCKED_DIRECTORY,
    MAY_MAP,
    MODIFIES,
    MUST_NOT_ENTER,
    OPENS_DEVICE,
    OPENS_GETCPU,
    OPENS_PIPE,
    OVERWROTE_END,
    PROBES_DEVICE,
    READS_PID,
    RENAMED,
    RUNS,
    STALE_END,
    STALE_OFFSET,
    USES_PATH,
    WILL_LOCK,
)
from mig.homefs.client import prefetch
from mig.homefs.inode_numbers import may_be
from mig.inspect import commands
from mig.kernel import libc, portable, procfs, syscalls
from mig.messages.cell_queries import Answer, Caller
from mig.messages.message import Message

log = logging.getLogger(__name__)

_READ, _WRITE, _READV, _WRITEV, _SENDFILE, _SPLICE, _COPY_FILE_RANGE, _PREADV2, _PWRITEV2 = 0, 1, 19, 20, 40, 275, 326, 327, 328
_CREAT, _OPENAT2, _FLAGS_AT = 85, 437, {2: 1, 257: 2}  # open and openat: which argument has the flags
_FSTAT, _STAT_AT = 5, (262, 332)  # newfstatat and statx, whose second argument is the path
_MODE_AT = {21: 1, 269: 2, 439: 2}  # access, faccessat and faccessat2: which argument has the mode
_MODIFYING = {_CREAT, 76, 90, 268, 452, 92, 94, 260, 132, 235, 261, 280, 188, 189, 463, 197, 198, 466}
"""creat, truncate, and the variants of chmod, chown, utime, setxattr and removexattr that take a path."""
_PATH_AT = dict.fromkeys((4, 6, 21, 76, 86, 90, 92, 94, 132, 188, 189, 191, 192, 194, 195, 197, 198, 235), 0)
_PATH_AT |= dict.fromkeys((260, 261, 262, 265, 268, 269, 280, 332, 439, 452, 463, 464, 465, 466), 1)
"""The variants of stat, access, link, truncate, chmod, chown, utime and the xattr calls that take a path: which argument has it."""
_LOOKUP_AT = _PATH_AT | {2: 0, 80: 0, 89: 0, 257: 1, 267: 1, _OPENAT2: 1}
"""The same with the variants of open, chdir and readlink."""
_LINK, _LINKAT, _EXECUTING = 86, 265, (59, 322)
_ON_DESCRIPTOR = (91, 93, 190, 199)
"""fchmod, fchown, fsetxattr and fremovexattr. The calls with a directory act on that descriptor if their path is empty or NULL."""
_CREATING = (83, 258, 133, 259, 86, 265, 88, 266)
"""The variants of mkdir, mknod, link and symlink."""
_CONNECTING = (42, 44, 46, 307)
"""connect, sendto, sendmsg and sendmmsg."""
_LAST_LOOKUP = re.compile(rb" (lookup_one_qstr_excl|__lookup_hash)[+._]")
"""The function in a kernel stack that looks up a path's last component in order to change it. The second is its name before Linux 6.4."""
_PATH_MAX, _AT_FDCWD = 4096, syscalls.AT_FDCWD & 0xFFFFFFFF
_LOCKERS = {"flock", "bash", "dash", "zsh", "ksh", "ksh93", "mksh"}
_MAX_POLLS, _MAX_REFRESHES = 2500, 100
_RESOLVE_S = 1.0
_LSEEK, _PWRITE, _PWRITEV = 8, 18, 296
_NO_OFFSET = (1 << 64) - 1


async def answer(guest: Guest, m: Caller, tell: Callable[[Message], Awaitable[None]], tracers: Tracers) -> None:
    """Evaluate the yes/no query ``m`` about a thread and send the result. The answer is no if the thread is not the guest's.

    An answer is sent even after an unexpected error, because the thread would otherwise wait forever.
    """
    on = False
    try:
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            if m.what not in (READS_PID, LINKS_TO_PROC):
                on = await _evaluate(guest, m, tracers)
            elif not m.size:
                tracers.note_search()
            elif tracers.probes is not None:
                await tracers.probes.report({m.size}, from_file=m.what == READS_PID)
    except Exception as e:
        log.exception("the query %r about thread %d failed", m.what, m.tid)
        losses.report(f"one of its file operations could not be inspected ({e}), and may have had another result than at home")
    await tell(Answer(id=m.id, on=on))


async def follow_renames(guest: Guest, paths: list[str]) -> None:
    """Look up the directories that home has moved to ``paths``. The wait is bounded, because a reply may depend on the caller."""
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(_move_dentries(guest, paths), timeouts.DROPPED())


async def _move_dentries(guest: Guest, paths: list[str]) -> None:
    """Repeat each lookup until it succeeds. To move a dentry, the kernel only tries the lock of its old parent, and else returns ESTALE."""
    while (paths := await asyncio.to_thread(prefetch.look_up, f"/proc/{guest.cell.init_pid}/root", paths)) and guest.pids():
        await asyncio.sleep(0.001)


async def _evaluate(guest: Guest, m: Caller, tracers: Tracers) -> bool:
    if m.what == LOCKED_DIRECTORY:
        return await asyncio.to_thread(_has_locked_directory, guest.pids())
    if m.what == CLOSED_PIPE:
        return await asyncio.to_thread(_has_closed_pipe, guest.pids(), m.ino)
    if m.what == RENAMED:
        await follow_renames(guest, [m.path or "/"])
        return False
    if m.what == EXECUTES:
        return any(_executes(pid, m.ino) for pid in guest.pids())
    if m.what == MAY_MAP:
        return await asyncio.to_thread(_may_map, guest.pids(), m.ino)
    if m.what == LINKS_TO_ROOT:
        tracers.add_root_link()
    if (pid := procfs.status(m.tid).tgid) not in guest.pids():  # we write warnings through the guest's descriptors
        return pid == os.getpid() and m.what == AT_POSITION and _uses_position(await _call(m.tid), m.tid, m.ino)
    if m.what == OPENS_GETCPU:
        await tracers.cpus.before_open(pid, await _call(m.tid), m.ino, m.path or "", m.size)
        return False
    if m.what == MUST_NOT_ENTER:
        return await asyncio.to_thread(_must_not_enter, m.tid, m.ino)
    if m.what in (STALE_OFFSET, STALE_END):
        tracers.size_limits.watch(pid, m.ino)
    if m.what == STALE_OFFSET:
        await asyncio.to_thread(tracers.stale_offsets.watch, m.tid, m.ino)
        return False
    if m.what == STALE_END:
        if (call := await _call(m.tid)).nr in (_WRITE, _WRITEV, _PWRITEV2):
            await asyncio.to_thread(tracers.stale_appends.watch, m.tid, call.args[0] & 0xFFFFFFFF, m.ino)
        return call.nr in (_WRITEV, _PWRITEV, _PWRITEV2) and call.args[2] > MAX_BUFFERS
    if m.what == WILL_LOCK and os.path.basename(os.readlink(f"/proc/{m.tid}/exe")) not in _LOCKERS:
        return False
    call = await _call(m.tid)
    if m.what == LINKS_TO_ROOT:  # this call has passed its tracepoint already
        if await asyncio.to_thread(_names_process, call, m.tid):
            tracers.note_search()
        return False
    if m.what == OVERWROTE_END:
        is_write = call.nr in (_WRITE, _WRITEV, _PWRITE, _PWRITEV, _PWRITEV2)
        path = procfs.readlink(f"/proc/{m.tid}/fd/{call.args[0] & 0xFFFFFFFF}") if is_write else "a file"
        if call.nr == _PWRITEV2 and call.args[5] & portable.RWF_APPEND:
            losses.report(f"its write with RWF_APPEND has overwritten what another process had appended to {path}")
        else:
            await asyncio.to_thread(tracers.stale_appends.watch_flagged, str(guest.cell.guest_cgroup.path), path)
        return False
    if m.what == PROBES_DEVICE:
        return _opens(call, without=os.O_PATH)
    if m.what in (OPENS_PIPE, OPENS_DEVICE, WILL_LOCK):  # a directory that the C library opens for itself is closed on exec
        if on := _opens(call, without=os.O_CLOEXEC if m.what == WILL_LOCK else os.O_PATH):
            tracers.opens.add(m.tid, call, fails_here=m.what == OPENS_DEVICE)
        return on
    if m.what == MODIFIES:
        return await asyncio.to_thread(_modifies, call, m.tid)
    if m.what == RUNS:
        return call.nr in _EXECUTING or (call.nr in _MODE_AT and bool(call.args[_MODE_AT[call.nr]] & os.X_OK))
    if m.what == CONNECTS:
        return call.nr in _CONNECTING
    if m.what == USES_PATH:
        return await _path_of(call, m.tid) == m.path
    if m.what == CREATES:
        with contextlib.suppress(PermissionError):  # a container's root may not read kernel stacks
            return call.nr in _CREATING and _LAST_LOOKUP.search(procfs.read(f"/proc/{m.tid}/stack")) is not None
        return False
    if m.what == BY_DESCRIPTOR:
        return await asyncio.to_thread(_stats_descriptor, call, m.tid)
    if m.what == IS_TOO_LONG:
        return await asyncio.to_thread(_is_too_long, call, m.tid, m.ino, m.size)
    if m.what == BY_NAME:
        return await asyncio.to_thread(_uses_name, call, m.tid)
    on = m.what == (AT_POSITION if _uses_position(call, m.tid, m.ino) else AT_OFFSET)
    if on and tracers.offset_queries is not None:
        tracers.offset_queries.note_user(pid)
    return on


async def _call(tid: int) -> procfs.Syscall:
    """Return the system call in which thread ``tid`` waits for home, polling until it sleeps. Asynchronous I/O yields call number -1."""
    for _ in range(_MAX_POLLS):
        if (call := procfs.syscall(tid, tid)) is not None:
            return call
        await asyncio.sleep(0.002)
    return procfs.Syscall(-1, (), 0, 0)


def _executes(pid: int, ino: int) -> bool:
    try:
        return may_be(libc.identity(f"/proc/{procfs.live_thread(pid)}/exe")[1], ino)
    except (FileNotFoundError, ProcessLookupError, PermissionError):  # it is exiting
        return False


def _may_map(pids: list[int], ino: int) -> bool:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            if any(may_be(m.ino, ino) for m in procfs.maps(pid)):
                return True
    return not pids


def _is_too_long(call: procfs.Syscall, tid: int, ino: int, size: int) -> bool:
    """Return whether this kernel's size of the thread's open file ``ino`` exceeds ``size``, after refreshing it for lseek(2).

    A read is left alone: the refresh would make the kernel discard the reply by which it learns that its pages are stale.
    """
    for fd in call.args[:1] if call.nr == _LSEEK else os.listdir(f"/proc/{tid}/fd"):
        with contextlib.suppress(OSError):  # closed meanwhile
            if libc.identity(path := f"/proc/{tid}/fd/{fd}")[1] != ino:
                continue
            if call.nr != _LSEEK:
                return libc.size(path, cached=True) > size
            if any(libc.size(path, cached=False) >= libc.size(path, cached=True) for _ in range(_MAX_REFRESHES)):
                return False
            losses.report(f"it has sought to the end of {os.readlink(path)} while home kept changing it, and may have got an old size")
            return True
    return False


def _opens(call: procfs.Syscall, *, without: int) -> bool:
    return call.nr in (_CREAT, _OPENAT2) or (call.nr in _FLAGS_AT and not call.args[_FLAGS_AT[call.nr]] & without)


def _modifies(call: procfs.Syscall, tid: int) -> bool:
    """Return whether ``call`` fails with EROFS for an existing file on a read-only mount."""
    if call.nr in _MODE_AT:
        return bool(call.args[_MODE_AT[call.nr]] & os.W_OK)
    if call.nr in _FLAGS_AT:
        flags = call.args[_FLAGS_AT[call.nr]]
    elif call.nr == _OPENAT2:
        try:
            flags = int.from_bytes(libc.process_vm_readv(tid, call.args[2], 8), "little")
        except OSError:
            return True  # another thread has unmapped its open_how
    else:
        return call.nr in _MODIFYING
    must_be_new = flags & os.O_CREAT and flags & os.O_EXCL
    return bool(flags & (os.O_ACCMODE | os.O_TRUNC)) and not flags & os.O_PATH and not must_be_new


def _stats_descriptor(call: procfs.Syscall, tid: int) -> bool:
    if call.nr not in _STAT_AT:
        return call.nr == _FSTAT
    try:
        return not call.args[1] or libc.process_vm_readv(tid, call.args[1], 1) == b"\0"
    except OSError:
        return False  # another thread has unmapped the path


def _uses_name(call: procfs.Syscall, tid: int) -> bool:
    try:
        return call.nr in _PATH_AT and libc.process_vm_readv(tid, call.args[_PATH_AT[call.nr]], 1) != b"\0"
    except OSError:
        return False  # the path is NULL, or another thread has unmapped it


def _names_process(call: procfs.Syscall, tid: int) -> bool:
    """Return whether the path of ``call`` has ``proc/PID`` below some directory."""
    return re.search(r"./proc/+[1-9]", _argument(call, tid)) is not None


def _argument(call: procfs.Syscall, tid: int) -> str:
    """Return the first path among the arguments of ``call``, or "" if it has none."""
    if call.nr not in _LOOKUP_AT:
        return ""
    try:
        with open(f"/proc/{tid}/mem", "rb", buffering=0) as memory:
            return os.fsdecode(os.pread(memory.fileno(), _PATH_MAX, call.args[_LOOKUP_AT[call.nr]]).partition(b"\0")[0])
    except OSError:
        return ""  # it is NULL, or another thread has unmapped it


async def _path_of(call: procfs.Syscall, tid: int) -> str:
    """Return the absolute path of the file that ``call`` links, or of the descriptor on which it acts; else ""."""
    path = await asyncio.to_thread(_argument, call, tid)
    has_descriptor = call.nr in _ON_DESCRIPTOR or _PATH_AT.get(call.nr) == 1
    if not (call.nr in (_LINK, _LINKAT) if path else has_descriptor):
        return ""
    fd = call.args[0] & 0xFFFFFFFF if has_descriptor else _AT_FDCWD
    start = procfs.readlink(f"/proc/{tid}/" + ("root" if path.startswith("/") else "cwd" if fd == _AT_FDCWD else f"fd/{fd}"))
    if not path:
        return start.removesuffix(" (deleted)")  # an invalidation may have dropped its dentry
    directory, name = os.path.split(os.path.join(start, path.lstrip("/")))
    with contextlib.suppress(OSError):  # also a timeout: a lookup may need the lock that the thread has on its new name's directory
        directory = await asyncio.wait_for(asyncio.to_thread(_resolve, tid, directory), _RESOLVE_S)
    return os.path.normpath(os.path.join(directory, name))


def _resolve(tid: int, path: str) -> str:
    """Return ``path`` without symbolic links. Both begin at the cell's root, but links are followed within the thread's."""
    with contextlib.ExitStack() as opened:
        opened.callback(os.close, root := os.open(f"/proc/{tid}/root", os.O_PATH | os.O_CLOEXEC))
        inside = os.path.relpath(path, top) if (top := procfs.readlink(f"/proc/{tid}/root")) != "/" else path
        opened.callback(os.close, fd := syscalls.open_in_root(root, inside, os.O_PATH | os.O_CLOEXEC))
        return procfs.readlink(f"/proc/self/fd/{fd}")


def _has_closed_pipe(pids: list[int], ino: int) -> bool:
    """Return whether no process has the named pipe ``ino`` open, or is in an open that may be of it."""
    for pid in map(procfs.live_thread, pids):
        with contextlib.suppress(ProcessLookupError):
            if any((call := procfs.syscall(pid, tid)) and _opens(call, without=0) for tid in procfs.threads(pid)):
                return False
        with contextlib.suppress(ProcessLookupError):
            if any(d.ino == ino for d in procfs.descriptors(pid).values()):
                return False
    return True


def _has_locked_directory(pids: list[int]) -> bool:
    for pid, its in procfs.targets(map(procfs.live_thread, pids)).items():
        for fd in (fd for fd, to in its.items() if to.startswith("/")):
            with contextlib.suppress(ProcessLookupError):  # closed meanwhile
                if any(" FLOCK " in line for line in procfs.descriptor(pid, fd).extra.get("lock", [])) and _is_homes_directory(pid, fd):
                    return True
    return False


def _is_homes_directory(pid: int, fd: int) -> bool:
    link = f"/proc/{pid}/fd/{fd}"
    return os.path.isdir(link) and libc.identity(link)[0] == libc.identity(f"/proc/{pid}/root")[0]


def _uses_position(call: procfs.Syscall, tid: int, ino: int) -> bool:
    """Return whether ``call`` uses the file position, rather than an explicit offset, of the file with inode ``ino``."""
    if call.nr in (_PREADV2, _PWRITEV2):
        return call.args[3] == _NO_OFFSET
    if call.nr not in (_SENDFILE, _SPLICE, _COPY_FILE_RANGE):
        return call.nr in (_READ, _WRITE, _READV, _WRITEV)
    a = call.args
    source, source_offset, sink_offset = (a[1], a[2], 0) if call.nr == _SENDFILE else (a[0], a[1], a[3])
    return not (source_offset if procfs.descriptor(tid, source & 0xFFFFFFFF).ino == ino else sink_offset)


def _must_not_enter(tid: int, ino: int) -> bool:
    """Return whether the thread's command stays on one file system (like ``find -xdev``) and was not given mount point ``ino`` as
    operand.
    """
    argv = [os.fsdecode(a) for a in procfs.cmdline(tid)]
    if not commands.stays_on_one_filesystem(argv):
        return False
    cwd = procfs.readlink(f"/proc/{tid}/cwd")
    root = os.open(f"/proc/{tid}/root", os.O_PATH | os.O_CLOEXEC)
    try:
        return not any(_inode(root, os.path.join(cwd, path)) == ino for path in commands.operands(argv))
    finally:
        os.close(root)


def _inode(root: int, path: str) -> int:
    try:
        fd = syscalls.open_in_root(root, path, os.O_PATH | os.O_CLOEXEC)
    except OSError:
        return 0  # not every argument is a path
    try:
        return os.fstat(fd).st_ino
    finally:
        os.close(fd)
