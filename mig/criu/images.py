"""Read and patch CRIU images: file locks, pending signals, interrupted system calls, open files and page maps.

An image is two magic words followed by entries of ``u32 size`` + protobuf. Entries are edited as protobuf messages, so fields that this
version of pycriu does not know survive.
"""

from __future__ import annotations

import errno
import mmap
import os
import socket
import stat
import struct
from collections.abc import Collection, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Protocol

from mig import kernel_files
from mig.criu import fired_watches, layout, timers
from mig.kernel.procfs import read
from mig.kernel.ptrace import STOP_SIGNALS
from mig.records import record

_TASK_STOPPED = 3
MAGIC_BYTES = 8
LENGTH = struct.Struct("<I")

FL_POSIX, FL_FLOCK, FL_OFD = 1, 2, 4
_EXTERN, _CALLBACK = 1, 4  # USK_EXTERN: the end of a connection that stays; USK_CALLBACK: somebody else sees to this one
TCP_LISTEN = 10
_PE_LAZY, PE_PRESENT = 2, 4
COUNT_BEFORE_4_2 = 2
"""The number of the field in which CRIU up to 4.1 counts the pages of an entry."""


class InterruptedCall(Protocol):
    """The system call that a thread was in when it was frozen (see ``mig.deputy.restart_syscalls``)."""

    @property
    def tid(self) -> int: ...
    @property
    def nr(self) -> int: ...
    def again(self, ax: int) -> dict[str, int] | None: ...


@record(frozen=True)
class Lock:
    """One lock of ``filelocks.img``; ``flag`` is FL_*, ``type`` F_RDLCK/F_WRLCK; ``length`` 0 means to the end of the file."""

    flag: int
    type: int
    pid: int
    fd: int
    start: int = 0
    length: int = 0


@record(frozen=True)
class ImageFile:
    """An open regular file: CRIU's id of the open description, path, open flags, position, size at the dump."""

    id: int
    name: str
    flags: int
    pos: int
    size: int


def name_of(value: str | bytes) -> str:
    """Return a path from an image as ``str``. pycriu returns bytes for a path that is not UTF-8."""
    return os.fsdecode(value)


def of_kind(img_dir: str | os.PathLike[str], kind: str) -> list[str]:
    """Return the paths of the per-process images ``KIND-NUMBER.img``. Avoids glob, which would compile a pattern during the pause."""
    directory, head = os.fspath(img_dir), f"{kind}-"
    return [f"{directory}/{n}" for n in os.listdir(directory) if n.startswith(head) and n.endswith(".img") and n[len(head) : -4].isdigit()]


def descriptors(img: Path, pid: int) -> dict[int, int]:
    """Return CRIU's ID of each open file of a process, by descriptor. A zombie has none."""
    if not (ids := img / f"ids-{pid}.img").exists():
        return {}
    (table,) = read_entries(ids, layout.image("core").task_kobj_ids_entry)[1]
    return {e.fd: e.id for e in read_entries(img / f"fdinfo-{table.files_id}.img", layout.image("fdinfo").fdinfo_entry)[1]}


def held_files(img_dir: str | os.PathLike[str]) -> set[int]:
    """Return CRIU's IDs of all files for which some process has a descriptor."""
    cls, held, seen = layout.image("fdinfo").fdinfo_entry, set[int](), set[bytes]()
    for path in of_kind(img_dir, "fdinfo"):
        if (data := read(path)) not in seen:  # forked processes have mostly the same
            seen.add(data)
            held.update([e.id for e in _entries(path, data, MAGIC_BYTES, cls)])
    return held


def read_entries(path: str | Path, cls: Any) -> tuple[bytes, list[Any]]:
    """Return an image's magic bytes and its entries as ``cls`` messages. Raises ``ValueError`` if it is truncated."""
    data = read(path)
    size = 4 if data[:4] == _inventory() else MAGIC_BYTES  # the one image with a single magic word
    if len(data) < size:
        raise ValueError(f"{path} is truncated: {len(data)} bytes")
    return data[:size], _entries(path, data, size, cls)


@cache
def _inventory() -> bytes:
    return struct.pack("<I", layout.magic("INVENTORY"))


def _entries(path: str | Path, data: bytes, at: int, cls: Any) -> list[Any]:
    entries, end, parse, length = [], len(data), cls.FromString, LENGTH.unpack_from
    while at < end:
        (n,) = length(data, at)
        at += 4
        if at + n > end:
            raise ValueError(f"{path} is truncated: entry of {n} bytes at offset {at - 4}")
        entries.append(parse(data[at : at + n]))
        at += n
    return entries


def write_entries(path: Path, magic: bytes, entries: Iterable[Any]) -> None:
    """Replace an image: the inverse of :func:`read_entries`."""
    _write(fresh := f"{path}.new", magic + packed(entries))
    os.replace(fresh, path)


def locks(img_dir: str | os.PathLike[str]) -> list[Lock]:
    """Return the file locks that the tree held at the dump."""
    path = Path(img_dir) / "filelocks.img"
    if not path.exists():
        return []
    _, entries = read_entries(path, layout.image("file_lock").file_lock_entry)
    return [Lock(e.flag, e.type, e.pid, e.fd, e.start, e.len) for e in entries]


def write_locks(img_dir: str | os.PathLike[str], held: Iterable[Lock]) -> None:
    """Replace the file locks that a restore will take."""
    entry = layout.image("file_lock").file_lock_entry
    write_entries(
        Path(img_dir) / "filelocks.img",
        struct.pack("<II", layout.magic("IMG_COMMON"), layout.magic("FILE_LOCKS")),
        [entry(flag=k.flag, type=k.type, pid=k.pid, fd=k.fd, start=k.start, len=k.length) for k in held],
    )


def pending_signals(img_dir: str | os.PathLike[str], pid: int) -> list[tuple[int, int]]:
    """Return the number and si_code of each signal that the images hold as pending for the process or its main thread.

    ``pid`` is the PID in the images, that is, in the namespace in which the dump ran.
    """
    _, (core,) = read_entries(Path(img_dir) / f"core-{pid}.img", layout.image("core").core_entry)
    queues = core.tc.signals_s, core.thread_core.signals_p
    return [struct.unpack_from("<i4xi", entry.siginfo) for queue in queues for entry in queue.signals]


def will_stop(img_dir: str | os.PathLike[str], pid: int) -> bool:
    """Return whether the images have the process stopped, or with a pending stop signal."""
    _, (core,) = read_entries(Path(img_dir) / f"core-{pid}.img", layout.image("core").core_entry)
    return core.tc.task_state == _TASK_STOPPED or any(entry.siginfo[0] in STOP_SIGNALS for entry in core.tc.signals_s.signals)


def is_rewound(img_dir: str | os.PathLike[str], tid: int) -> bool:
    """Return whether the images have the thread in a system call that it repeats when it is restored."""
    _, (core,) = read_entries(Path(img_dir) / f"core-{tid}.img", layout.image("core").core_entry)
    return bool(core.thread_info.gpregs.ax == core.thread_info.gpregs.orig_ax)


def restart_interrupted(img_dir: str | os.PathLike[str], calls: Iterable[InterruptedCall]) -> list[int]:
    """Patch the images to restart the system calls that CRIU turned into EINTR. Return the TIDs of the patched threads.

    Each is rewound to its ``syscall`` instruction. ``calls`` was recorded *before* the dump and uses the images' TIDs.
    """
    cls, mended = layout.image("core").core_entry, []
    for call in calls:
        path = Path(img_dir) / f"core-{call.tid}.img"
        if call.again(-errno.EINTR) is None or not path.exists():
            continue
        magic, (core,) = read_entries(path, cls)
        regs = core.thread_info.gpregs
        if (arguments := call.again(regs.ax)) is None:
            continue  # a call that CRIU restarts by itself
        regs.ip -= 2
        regs.ax = regs.orig_ax = call.nr
        for name, value in arguments.items():
            setattr(regs, name, value)
        write_entries(path, magic, [core])
        mended.append(call.tid)
    return mended


def complete_call(img_dir: str | os.PathLike[str], tid: int, result: int) -> None:
    """Patch the image of a thread that is rewound to a system call, so that the call returns ``result`` instead of being repeated."""
    path = Path(img_dir) / f"core-{tid}.img"
    magic, (core,) = read_entries(path, layout.image("core").core_entry)
    regs = core.thread_info.gpregs
    regs.ip, regs.ax = regs.ip + 2, result
    write_entries(path, magic, [core])


def carry_files(img_dir: str | os.PathLike[str], builds: Mapping[str, list[int]] | None = None) -> list[str]:
    """Patch the open files in the images for a restore on another node. Return the socket paths that the restore will unlink and bind.

    * ``builds`` adds the build IDs of mapped files (:mod:`mig.criu.build_ids`), which the restore verifies.
    * Sizes are removed, because CRIU would refuse a file that has grown or shrunk meanwhile.
    * Listening Unix sockets are put first, or CRIU does not find the peer of a connection that waits to be accepted.
    * Timers and epoll entries are corrected (:mod:`mig.criu.timers`, :mod:`mig.criu.fired_watches`).
    """
    path = Path(img_dir) / "files.img"
    magic, entries = read_entries(path, layout.image("fdinfo").file_entry)
    held = held_files(img_dir)
    plain, unix = [e for e in entries if e.HasField("reg")], [e for e in entries if e.HasField("usk")]
    changed = _forget_sizes(held, plain) | _open_as_paths(held, plain) | _detach_external_peers(unix) | _add_builds(plain, builds or {})
    changed |= timers.correct_files(entries) | fired_watches.mark(entries)
    listening = [e for e in unix if e.usk.state == TCP_LISTEN]
    if listening and entries[: len(listening)] != listening:
        entries = [*listening, *(e for e in entries if not (e.HasField("usk") and e.usk.state == TCP_LISTEN))]
        changed = True
    if changed:
        write_entries(path, magic, entries)
    named = [e.usk for e in unix if not e.usk.deleted]
    names = [(name_of(usk.name_dir), os.fsdecode(usk.name.removesuffix(b"\0"))) for usk in named]
    return sorted({os.path.join(directory or "/", name) for directory, name in names if name and name[0] != "\0"})


def carry_cores(img_dir: str | os.PathLike[str]) -> dict[int, Any]:
    """Correct the timers in the core images (:mod:`mig.criu.timers`), and return each thread's image by its TID."""
    cls, cores = layout.image("core").core_entry, {}
    for path in of_kind(img_dir, "core"):
        magic, (core,) = read_entries(path, cls)
        if core.HasField("tc") and timers.correct_core(core):
            write_entries(Path(path), magic, [core])
        cores[int(os.path.basename(path)[len("core-") : -len(".img")])] = core
    return cores


def _add_builds(entries: Iterable[Any], builds: Mapping[str, list[int]]) -> bool:
    """Add build IDs to the entries whose size is verified too. Return whether any was added."""
    lacking = [e.reg for e in entries if e.HasField("reg") and e.reg.HasField("size") and not e.reg.build_id]
    for reg in lacking:
        reg.build_id.extend(builds.get(name_of(reg.name), ()))
    return any(reg.build_id for reg in lacking)


def _detach_external_peers(entries: Iterable[Any]) -> bool:
    """Patch the ``files.img`` entries so that the restore does not look for external socket peers. Return whether there are any."""
    sockets = [e.usk for e in entries if e.HasField("usk")]
    stayed = {usk.ino for usk in sockets if usk.uflags & _EXTERN}
    for usk in sockets:
        if usk.ino in stayed or (usk.peer in stayed and usk.type != socket.SOCK_DGRAM and usk.name[:1] == b"\0"):  # so does its name
            usk.name = b""
        elif usk.peer in stayed and usk.type == socket.SOCK_DGRAM:
            usk.uflags |= _CALLBACK  # else CRIU waits for a socket of its own that would fill its queue
    return bool(stayed)


def let_execute(path: Path, starts: Collection[int]) -> None:
    """Restore execute permission, in the mm image ``path``, on the mappings that begin at ``starts``."""
    magic, (mm,) = read_entries(path, layout.image("mm").mm_entry)
    for area in mm.vmas:
        if area.start in starts:
            area.prot |= mmap.PROT_EXEC
    write_entries(path, magic, [mm])


def for_every_criu(img_dir: str | os.PathLike[str]) -> None:
    """Patch the page maps so that any CRIU version restores all the pages that the images contain.

    CRIU flags all private anonymous pages as lazy, so a lazy restore would skip even those that it dumped. Since 4.2 it also stores an
    entry's page count in a new field and leaves 0 in the old one. CRIU 4.1 would then restore nothing, and at best notice the missing
    vDSO ("ELF header magic mismatch").
    """
    old, cls = _old_count(), layout.image("pagemap").pagemap_entry
    done: dict[bytes, bytes] = {}  # forked processes have mostly the same
    for path in [*of_kind(img_dir, "pagemap"), *of_kind(img_dir, "pagemap-shmem")]:
        data = read(path)
        (n,) = LENGTH.unpack_from(data, MAGIC_BYTES)
        first = MAGIC_BYTES + 4 + n
        if (body := data[first:]) not in done:
            entries = _entries(path, body, 0, cls)
            for e in entries:
                e.flags &= ~_PE_LAZY
                setattr(e, old, e.nr_pages)
            done[body] = packed(entries)
        _write(path, data[:first] + done[body])


@cache
def _old_count() -> str:
    return str(layout.image("pagemap").pagemap_entry.DESCRIPTOR.fields_by_number[COUNT_BEFORE_4_2].name)


def read_page_map(path: str | Path) -> tuple[int, list[Any]]:
    """Return the ID of a page map's pages image, and its entries."""
    data = read(path)
    (n,) = struct.unpack_from("<I", data, MAGIC_BYTES)
    first = MAGIC_BYTES + 4 + n
    head = layout.image("pagemap").pagemap_head.FromString(data[MAGIC_BYTES + 4 : first])
    return head.pages_id, _entries(path, data, first, layout.image("pagemap").pagemap_entry)


def write_page_map(path: str | Path, entries: Iterable[Any]) -> None:
    """Replace the entries of a page map."""
    data = read(path)
    (n,) = LENGTH.unpack_from(data, MAGIC_BYTES)
    _write(path, data[: MAGIC_BYTES + 4 + n] + packed(entries))


def packed(entries: Iterable[Any]) -> bytes:
    """Serialize entries in the image format, each prefixed with its length."""
    out = bytearray()
    for e in entries:
        b = e.SerializeToString()
        out += LENGTH.pack(len(b)) + b
    return bytes(out)


def _write(path: str | Path, data: bytes) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o666)
    try:
        while data:  # on a full disk the first write is only short
            data = data[os.write(fd, data) :]
    finally:
        os.close(fd)


def present(addr: int, pages: int) -> Any:
    """Return a page map entry for ``pages`` pages at ``addr`` that are present in the image."""
    e = layout.image("pagemap").pagemap_entry(vaddr=addr, nr_pages=pages, flags=PE_PRESENT)
    setattr(e, _old_count(), pages)
    return e


def no_huge_pages(img_dir: str | os.PathLike[str]) -> None:
    """Make a lazy restore disable transparent huge pages until userfaultfd is registered on all lazy memory.

    With THP always on, restoring one page can populate a huge page that overlaps lazy memory, which then reads as zeros. CRIU disables
    THP for that time only if the images have a parent, so they get an empty one.
    """
    os.mkdir(parent := f"{img_dir}/parent")
    for path in of_kind(img_dir, "pagemap"):
        data = read(path)
        (n,) = LENGTH.unpack_from(data, MAGIC_BYTES)
        head = layout.image("pagemap").pagemap_head.FromString(data[MAGIC_BYTES + 4 : MAGIC_BYTES + 4 + n])
        _write(f"{parent}/{os.path.basename(path)}", data[: MAGIC_BYTES + 4 + n])
        _write(f"{parent}/pages-{head.pages_id}.img", b"")


def zombie_above_127(img_dir: str) -> int:
    """Return the PID of a zombie in the images that has exited with a status of 128 or more, or 0 if there is none."""
    for path in of_kind(img_dir, "core"):
        pid = int(os.path.basename(path)[len("core-") : -len(".img")])
        if not os.path.exists(f"{img_dir}/ids-{pid}.img"):  # a zombie or a thread
            (core,) = read_entries(path, layout.image("core").core_entry)[1]
            if core.tc.exit_code >> 8 > 127:
                return pid
    return 0


def has_death_signal(img_dir: str, tid: int) -> bool:
    """Return whether the images have this thread, and it has asked for a signal at its parent's exit."""
    path = Path(img_dir, f"core-{tid}.img")
    return path.exists() and bool(read_entries(path, layout.image("core").core_entry)[1][0].thread_core.pdeath_sig)


def exit_words(img_dir: str | os.PathLike[str], tids: Iterable[int]) -> list[tuple[int, int]]:
    """Return, for each thread, the addresses that the kernel writes at its exit: clear_child_tid and the robust list head (or 0)."""
    cls, out = layout.image("core").core_entry, []
    for tid in tids:
        path = Path(img_dir) / f"core-{tid}.img"
        if path.exists():
            _, (core,) = read_entries(path, cls)
            out.append((int(core.thread_info.clear_tid_addr), int(core.thread_core.futex_rla)))
    return out


def list_files(img_dir: str | os.PathLike[str]) -> list[ImageFile]:
    """Return the regular files and directories that are open in the images."""
    _, entries = read_entries(Path(img_dir) / "files.img", layout.image("fdinfo").file_entry)
    return [ImageFile(e.id, name_of(e.reg.name), e.reg.flags, e.reg.pos, e.reg.size) for e in entries if e.HasField("reg")]


def has_memory_file(img_dir: str | os.PathLike[str]) -> bool:
    """Return whether a process in the images has ``/proc/PID/mem`` open."""
    may_have = f"/{kernel_files.MEMORY}".encode() in read(f"{img_dir}/files.img")  # parsing would lengthen the pause
    return may_have and any(kernel_files.is_memory(f.name) for f in list_files(img_dir))


def forget_sizes(img_dir: str | os.PathLike[str]) -> None:
    """Remove the recorded file sizes as :func:`carry_files` does, for images from an older version."""
    path = Path(img_dir) / "files.img"
    magic, entries = read_entries(path, layout.image("fdinfo").file_entry)
    if _forget_sizes(held_files(img_dir), entries):
        write_entries(path, magic, entries)


def programs(img_dir: str | os.PathLike[str]) -> set[int]:
    """Return CRIU's IDs of the files that the processes execute."""
    return {mm.exe_file_id for file in of_kind(img_dir, "mm") for mm in read_entries(file, layout.image("mm").mm_entry)[1]}


def forget_modes(img_dir: str | os.PathLike[str]) -> None:
    """Remove the recorded modes of all files but programs, because CRIU would refuse a file after a ``chmod g+s`` or ``+t``."""
    path = Path(img_dir) / "files.img"
    executed = programs(img_dir)
    magic, entries = read_entries(path, layout.image("fdinfo").file_entry)
    for e in entries:
        if e.HasField("reg") and (stat.S_ISREG(e.reg.mode) or stat.S_ISDIR(e.reg.mode)) and e.id not in executed:
            e.reg.ClearField("mode")
    write_entries(path, magic, entries)


def _open_as_paths(held: Collection[int], entries: Iterable[Any]) -> bool:
    """Add O_PATH to root and working directories, which saves a request to home on a host. Return whether there are any."""
    places = [e.reg for e in entries if e.HasField("reg") and stat.S_ISDIR(e.reg.mode) and e.id not in held]
    for reg in places:
        reg.flags |= os.O_PATH
        reg.ClearField("mode")  # CRIU would refuse the directory after a chmod g+s
    return bool(places)


def _forget_sizes(opened: Collection[int], entries: Iterable[Any]) -> bool:
    """Remove the recorded sizes of open or writable files, and return whether any changed.

    Read-only mapped files keep their size, so that a replaced program or library is not run.
    """
    changed = False
    for e in entries:
        if e.HasField("reg") and e.reg.HasField("size") and (e.id in opened or e.reg.flags & os.O_ACCMODE != os.O_RDONLY):
            e.reg.ClearField("size")
            changed = True
    return changed
