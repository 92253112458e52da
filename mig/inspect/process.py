"""Read the state of one process that matters for a move from /proc."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import re
import stat
import struct

from mig import kernel_files, paths, process_names
from mig.inspect import sockets
from mig.inspect.against.files import SET_ID
from mig.inspect.against.terminals import is_terminal
from mig.inspect.snapshot import FileKey, Mapping, Member, OpenFile
from mig.kernel import as_owner, libc, openers, portable, procfs, uring
from mig.kernel.tty_devices import device_of
from mig.messages import semaphores
from mig.os_errors import suppress_unless_shortage

_FUSE = 0x65735546
_AT_RANDOM = 25
"""The auxv entry with the address of 16 random bytes, which differ for every exec."""
_FILES_GONE = (errno.ECONNABORTED, errno.ENOTCONN)
"""The errnos of a FUSE mount whose server has exited."""
OUR_PROGRAMS = {"omdiscd": "omdiscd", "moslab": "moslab", "criu": "criu"}
OUR_MODULES = {
    "mig.agent.main": "a home agent",
    "mig.agent.fileserver": "a home agent's file server",
    "mig.cell.keeper": "a keeper",
    "mig.standby": "an idle agent or keeper",
    "omdiscd.command": "omdiscd",
    "omtools.moslab.cli": "moslab",
}


def member(pid: int, status: procfs.Status, *, guest: bool, diag: sockets.UnixDiag, at_exec: bool = False) -> Member:
    """Inspect the process ``pid`` (in our PID namespace), with ``at_exec`` only for what an exec leaves. Raises ``ProcessLookupError``."""
    st = procfs.stat(pid)

    def inner(key: str, outer: int) -> int:
        """Return a guest's ID ``key`` in its innermost PID namespace (0 if it has none there), and ``outer`` for a process at home."""
        return int(status.fields[key].split()[-1]) if guest and key in status.fields else outer

    base = Member(
        pid=inner("NSpid", pid),
        comm=st.comm,
        ppid=st.ppid,
        pgid=inner("NSpgid", st.pgid),
        sid=inner("NSsid", st.sid),
        state=st.state,
        tty_nr=st.tty_nr,
        threads=status.threads,
        tracer=0 if guest and status.tracer == os.getpid() else status.tracer,  # a keeper detaches before a dump
        kernel_thread=st.is_kernel_thread,
        exit_signal=st.exit_signal,
        address_space=0 if at_exec else int(status.fields.get("VmSize", "0").split()[0]) << 10,
    )
    if st.is_kernel_thread or st.state in "ZX" or pid == 1:
        return base
    try:
        return _inside(base, pid, st.ppid, guest=guest, diag=diag, at_exec=at_exec)
    except PermissionError:
        # root too may look only into processes that have no capability which it lacks itself
        return Member(**{**vars(base), "hidden": True})


def _inside(base: Member, pid: int, ppid: int, *, guest: bool, diag: sockets.UnixDiag, at_exec: bool) -> Member:
    descriptors = [d for d in procfs.descriptors(pid).values() if not (at_exec and d.cloexec)]
    exe, ghost, bits, set_id = _program(pid)
    cwd, cwd_set_id = _directory(pid)
    areas = [] if at_exec else procfs.maps(pid)
    return Member(
        **{
            **vars(base),
            "bits": bits,
            "role": _role(pid, exe, base.comm),
            "borrows_memory_of": _shares(pid, ppid, libc.KCMP_VM),  # between vfork and exec
            "shares_directory_with": _shares(pid, ppid, libc.KCMP_FS),
            "lone_thread": lone_thread(pid) if base.threads > 1 else 0,
            "fake_root": _fake_root(pid),
            "exe": exe,
            "exe_ghost": ghost,
            "exe_set_id": set_id,
            "cwd": cwd,
            "cwd_set_id": cwd_set_id,
            "files": tuple(f for d in descriptors if (f := open_file(pid, d, diag, guest=guest)) is not None),
            "mappings": tuple(mappings(pid, areas)),
            "lacks_vdso": {"[vvar]", "[vdso]"}.intersection(v.path for v in areas) == {"[vvar]"},
        }
    )


def open_file(pid: int, d: procfs.Descriptor, diag: sockets.UnixDiag, *, guest: bool = False) -> OpenFile | None:
    """Inspect one descriptor, with the details that its kind needs. Return None if it was closed meanwhile."""
    f = OpenFile(d.fd, d.target, d.flags, d.pos, d.mnt_id)
    try:
        if d.target.startswith("socket:["):
            return OpenFile(**{**vars(f), "socket": sockets.look(pid, d.fd, d.target, diag)})
        if d.target == uring.RING:
            return OpenFile(**{**vars(f), "ino": d.ino, "ring": uring.is_movable(pid, d)})
        if d.target.startswith("anon_inode:"):
            watched = d.extra.get("NSpid" if guest else "Pid", ["0"])[0].split()
            semaphore = d.extra.get("eventfd-semaphore") == ["1"]  # since Linux 6.5
            return OpenFile(**{**vars(f), "watched_pid": int(watched[-1]) if watched else -1, "semaphore": semaphore})
        if not d.target.startswith("/"):
            return f
        s = os.stat(f"/proc/{pid}/fd/{d.fd}")
        kind = _filesystem(f"/proc/{pid}/fd/{d.fd}") if stat.S_ISREG(s.st_mode) and d.target.rfind("/") == 0 else 0
        locked = stat.S_ISDIR(s.st_mode) and any(" FLOCK " in line for line in d.extra.get("lock", []))
        locked = locked and not (guest and _filesystem(f"/proc/{pid}/fd/{d.fd}") == _FUSE)  # on a host it has to come home for it
    except (FileNotFoundError, ProcessLookupError):
        return None
    except OSError as e:
        # its number was closed meanwhile (as pidfd_getfd tells), or is that of something else now; behind a dead mount CRIU will say
        if e.errno in (errno.EBADF, errno.ENOTSOCK) or e.errno in _FILES_GONE:
            return None
        raise
    return OpenFile(
        **{
            **vars(f),
            "mode": s.st_mode,
            "dev": s.st_dev,
            "ino": s.st_ino,
            "rdev": s.st_rdev,
            "nlink": s.st_nlink,
            "disk": s.st_blocks * 512,
            "tty_index": int(d.extra.get("tty-index", ["-1"])[0]),
            "filesystem": kind,
            "own_memory": kernel_files.is_memory(d.target) and _shows_its_memory(pid, d.fd),
            "lease": any(" LEASE " in line for line in d.extra.get("lock", [])),
            "locked": locked,
            "terminal": _terminal(pid, d.fd) if stat.S_ISCHR(s.st_mode) and is_terminal(s.st_rdev) else 0,
        }
    )


def _shows_its_memory(pid: int, fd: int) -> bool:
    """Return whether this /proc/PID/mem descriptor refers to the process's current address space, not one from before an exec."""
    auxv = procfs.read(f"/proc/{pid}/auxv")
    at = next((value for kind, value in struct.iter_unpack("@LL", auxv[: len(auxv) // 16 * 16]) if kind == _AT_RANDOM), 0)
    with open(libc.pidfd_getfd(pid, fd), "rb", buffering=0) as held, open(f"/proc/{pid}/{kernel_files.MEMORY}", "rb", buffering=0) as now:
        try:
            return os.pread(held.fileno(), 16, at) == os.pread(now.fileno(), 16, at) != b""
        except OSError as e:
            if e.errno != errno.EIO:  # nothing is mapped there: it is another process's
                raise
            return False


def _filesystem(path: str) -> int:
    fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        return openers.filesystem(fd)
    finally:
        os.close(fd)


def _terminal(pid: int, fd: int) -> int:
    """Return the device number of the terminal behind a descriptor (for a master, of its slave), or 0 if it is hung up."""
    try:
        copy = libc.pidfd_getfd(pid, fd)
    except OSError as e:
        if e.errno in (errno.EBADF, errno.ESRCH):
            return 0  # closed meanwhile
        raise
    try:
        return device_of(copy)
    except OSError as e:
        if e.errno != errno.EIO:
            raise
        return 0
    finally:
        os.close(copy)


def _directory(pid: int) -> tuple[str, bool]:
    """Return the process's working directory, and whether it is both deleted and set-group-ID."""
    link = f"/proc/{pid}/cwd"
    try:
        cwd = procfs.readlink(link)
    except FileNotFoundError:
        return "/", False  # it is ending
    try:
        return cwd, cwd.endswith(" (deleted)") and bool(os.stat(link).st_mode & SET_ID)
    except OSError as e:
        if e.errno not in (errno.ENOENT, errno.ESRCH, errno.ESTALE, *_FILES_GONE):
            raise
        return cwd, False  # its file system has forgotten it


def _program(pid: int) -> tuple[str, int, int, bool]:
    """Return the executable's path, its size on disk if it is deleted, its word size (32 or 64), and whether it is set-ID."""
    link = f"/proc/{pid}/exe"
    try:
        exe = os.readlink(link)
        with open(as_owner.if_denied(pid, os.open, link, os.O_RDONLY | os.O_CLOEXEC), "rb") as f:
            bits = 32 if f.read(5)[4:] == b"\x01" else 64  # EI_CLASS of the ELF header
            s = os.fstat(f.fileno())
            ghost = s.st_blocks * 512 if exe.endswith(" (deleted)") else 0
    except FileNotFoundError:
        return "", 0, 64, False  # it is ending
    except OSError as e:
        if e.errno not in _FILES_GONE:
            raise
        return "", 0, 64, False  # a guest from elsewhere, that ends as its home's files are gone
    return exe.removesuffix(" (deleted)"), ghost, bits, bool(s.st_mode & SET_ID)


def _fake_root(pid: int) -> str:
    preloaded = next((entry for entry in procfs.environment(pid) if entry.startswith(b"LD_PRELOAD=")), b"")
    return next((name for name in ("fakeroot", "pseudo") if re.search(rb"[=/: ]lib%s[-.]" % name.encode(), preloaded)), "")


def _role(pid: int, exe: str, comm: str) -> str:
    """Return which of this project's processes ``pid`` is, or "". The command line decides, so ``vim omdiscd.toml`` does not match."""
    if os.path.basename(exe) == "deputy" and os.path.dirname(exe) == str(paths.libexec().resolve()):
        return "deputy"
    if comm == process_names.PLACEHOLDER:
        return "the placeholder of a job that is being restarted"
    argv = [os.fsdecode(a) for a in procfs.cmdline(pid)]
    if not argv:
        return ""
    if "swrk" in argv and any(os.path.basename(a) == "criu" for a in argv):
        return "criu"
    program = os.path.basename(argv[0])
    if program.startswith("python"):
        rest = argv[1:]
        while rest and rest[0].startswith("-") and rest[0] not in ("-m", "-c"):
            rest = rest[1:]
        if rest[:1] == ["-m"]:
            return OUR_MODULES.get(rest[1], "") if len(rest) > 1 else ""
        program = os.path.basename(rest[0]) if rest and "/" in rest[0] else ""
    return OUR_PROGRAMS.get(program, "")


def _shares(pid: int, ppid: int, what: int) -> str:
    """Return a description of the parent if ``pid`` shares the kernel object ``what`` (KCMP_VM, KCMP_FS) with it, otherwise ""."""
    with suppress_unless_shortage():  # the parent is gone or not ours to look at
        if ppid and libc.kcmp(pid, ppid, what) == 0:
            return f"its parent, {procfs.comm(ppid)} ({ppid})"
    return ""


def lone_thread(pid: int) -> int:
    """Return the innermost ID of a thread that does not share the working directory and descriptors of process ``pid``, or 0."""
    for tid in procfs.threads(pid):
        with contextlib.suppress(ProcessLookupError):
            is_apart = tid != pid and (libc.kcmp(pid, tid, libc.KCMP_FS) or libc.kcmp(pid, tid, libc.KCMP_FILES))
            if is_apart and not (procfs.stat(pid, tid).is_exiting or procfs.stat(pid).is_exiting):  # an exiting thread has neither
                return procfs.inner(pid, tid)
    return 0


def _is_sealed(path: str) -> bool:
    try:
        with open(path, "rb", buffering=0) as f:
            return bool(fcntl.fcntl(f, portable.F_GET_SEALS) & portable.F_SEAL_WRITE)
    except OSError:
        return False  # unmapped meanwhile


def mappings(pid: int, among: list[procfs.Mapping]) -> list[Mapping]:
    """Inspect those of these mappings of ``pid`` that matter for a move."""
    out: dict[tuple[str, int], Mapping] = {}
    for v in among:
        shared, is_deleted = v.perms[3] == "s", v.path.endswith(" (deleted)")
        if not v.path or v.path[0] == "[" or not (shared or is_deleted or v.path.startswith(("/dev/", "anon_inode:", "socket:"))):
            continue
        if v.path == uring.RING and not uring.is_left_over(pid, v.ino):
            continue  # its descriptor tells
        disk, set_id = 0, False
        if is_deleted:
            with contextlib.suppress(OSError):  # unmapped meanwhile, or a kernel without map_files for us: then it is not too large
                s = os.stat(f"/proc/{pid}/map_files/{v.start:x}-{v.end:x}")
                disk, set_id = s.st_blocks * 512 if stat.S_ISREG(s.st_mode) and not shared else 0, bool(s.st_mode & SET_ID)
        key = v.path, v.ino
        writable = "w" in v.perms or (key in out and out[key].writable)
        sealed = shared and v.path.startswith("/memfd:") and _is_sealed(f"/proc/{pid}/map_files/{v.start:x}-{v.end:x}")
        out[key] = Mapping(v.path, shared, writable, *mapped_file(pid, v), disk, sealed, set_id, _is_semaphore(pid, v))
    return list(out.values())


def mapped_file(pid: int, v: procfs.Mapping) -> FileKey:
    """Return the identity of a mapping's file. /proc/PID/maps shows another device than stat(2) on btrfs and on some overlays."""
    try:
        device, _ = libc.identity(f"/proc/{pid}/map_files/{v.start:x}-{v.end:x}")
    except OSError:  # unmapped meanwhile, or closed to us
        major, _, minor = v.dev.partition(":")
        return (int(major, 16), int(minor, 16)), v.ino
    return (os.major(device), os.minor(device)), v.ino


def _is_semaphore(pid: int, v: procfs.Mapping) -> bool:
    if not v.path.startswith(paths.SHM + "sem.") or (v.perms, v.offset, v.size) != ("rw-s", 0, mmap.PAGESIZE):
        return False
    try:
        return os.stat(f"/proc/{pid}/map_files/{v.start:x}-{v.end:x}").st_size == semaphores.SIZE
    except OSError:
        return False  # unmapped meanwhile
