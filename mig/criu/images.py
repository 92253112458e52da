"""The few images that we read or change: file locks, pending signals, interrupted system calls, open files.

An image is two magic words, then entries of ``u32 size`` + protobuf.  Entries are changed as protobuf messages, so fields that this
version of pycriu does not know survive.
"""

from __future__ import annotations

import mmap
import os
import socket
import stat
import struct
from collections.abc import Collection, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Protocol

from mig.criu import layout
from mig.kernel.procfs import read
from mig.records import record

_MAGIC_BYTES = 8
_LENGTH = struct.Struct("<I")

FL_POSIX, FL_FLOCK, FL_OFD, FL_LEASE = 1, 2, 4, 8
NR_POLL, NR_NANOSLEEP, NR_FUTEX, NR_CLOCK_NANOSLEEP = 7, 35, 202, 230
_EXTERN, _CALLBACK = 1, 4  # USK_EXTERN: the end of a connection that stays; USK_CALLBACK: somebody else sees to this one
TCP_LISTEN = 10
_EINTR = 2**64 - 4
_NO_SYSCALL = 2**64 - 1
_PE_LAZY, PE_PRESENT = 2, 4
COUNT_BEFORE_4_2 = 2
"""The number of the field in which CRIU up to 4.1 counts the pages of an entry."""


class InterruptedCall(Protocol):
    """What is needed of a call that a thread was in when it was frozen (see ``mig.deputy.restart_syscalls``)."""

    @property
    def tid(self) -> int: ...
    @property
    def nr(self) -> int: ...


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
    """A name in an image: pycriu gives bytes for one that is no UTF-8."""
    return os.fsdecode(value)


def of_kind(img_dir: str | os.PathLike[str], kind: str) -> list[str]:
    """The images ``KIND-NUMBER.img``, of which a tree has one for each process.  (A first glob would compile patterns in the pause.)"""
    directory, head = os.fspath(img_dir), f"{kind}-"
    return [f"{directory}/{n}" for n in os.listdir(directory) if n.startswith(head) and n.endswith(".img") and n[len(head) : -4].isdigit()]


def held_files(img_dir: str | os.PathLike[str]) -> set[int]:
    """CRIU's numbers of all files of which a process has a descriptor."""
    cls, held, seen = layout.image("fdinfo").fdinfo_entry, set[int](), set[bytes]()
    for path in of_kind(img_dir, "fdinfo"):
        if (data := read(path)) not in seen:  # forked processes have mostly the same
            seen.add(data)
            held.update([e.id for e in _entries(path, data, _MAGIC_BYTES, cls)])
    return held


def read_entries(path: str | Path, cls: Any) -> tuple[bytes, list[Any]]:
    """The magic words and all entries of an image, as messages of class ``cls``; raises ``ValueError`` when it is cut short."""
    data = read(path)
    size = 4 if data[:4] == _inventory() else _MAGIC_BYTES  # the one image with a single magic word
    if len(data) < size:
        raise ValueError(f"{path} is cut short: {len(data)} bytes")
    return data[:size], _entries(path, data, size, cls)


@cache
def _inventory() -> bytes:
    return struct.pack("<I", layout.magic("INVENTORY"))


def _entries(path: str | Path, data: bytes, at: int, cls: Any) -> list[Any]:
    entries, end, parse, length = [], len(data), cls.FromString, _LENGTH.unpack_from
    while at < end:
        (n,) = length(data, at)
        at += 4
        if at + n > end:
            raise ValueError(f"{path} is cut short: entry of {n} bytes at offset {at - 4}")
        entries.append(parse(data[at : at + n]))
        at += n
    return entries


def write_entries(path: Path, magic: bytes, entries: Iterable[Any]) -> None:
    """Replace an image: the inverse of :func:`read_entries`."""
    _write(fresh := f"{path}.new", magic + packed(entries))
    os.replace(fresh, path)


def locks(img_dir: str | os.PathLike[str]) -> list[Lock]:
    """The file locks that the tree held at the dump; empty when there were none."""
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


def pending_signals(img_dir: str | os.PathLike[str], pid: int) -> int:
    """Signals pending at the dump for the process or its first thread, as a mask (bit ``sig - 1``): they travel in the image.

    ``pid`` is the one of the images, that is, of the pid namespace in which the dump ran.
    """
    _, (core,) = read_entries(Path(img_dir) / f"core-{pid}.img", layout.image("core").core_entry)
    mask = 0
    for queue in (core.tc.signals_s, core.thread_core.signals_p):
        for entry in queue.signals:
            (sig,) = struct.unpack_from("<i", entry.siginfo)
            mask |= 1 << (sig - 1)
    return mask


def mend_interrupted(img_dir: str | os.PathLike[str], calls: Iterable[InterruptedCall]) -> list[int]:
    """Let system calls go on that CRIU turned into EINTR; returns the tids of the threads mended.

    CRIU cannot carry the kernel's restart_block, so a thread in nanosleep, clock_nanosleep, poll or a futex wait with a timeout would
    see EINTR without any signal.  Each such thread goes back to its ``syscall`` instruction: a sleep with what the kernel wrote as the
    remaining time; poll, and a sleep that did not ask for the remainder, with the whole time again (where it stood is known to the
    kernel alone).  ``calls``: what the threads were in while frozen *before* the dump, with the tids of the images.
    """
    cls, mended = layout.image("core").core_entry, []
    for call in calls:
        path = Path(img_dir) / f"core-{call.tid}.img"
        if call.nr not in (NR_POLL, NR_NANOSLEEP, NR_FUTEX, NR_CLOCK_NANOSLEEP) or not path.exists():
            continue
        magic, (core,) = read_entries(path, cls)
        regs = core.thread_info.gpregs
        if regs.ax != _EINTR:
            continue  # a call that CRIU restarts by itself
        regs.ip -= 2
        regs.ax, regs.orig_ax = call.nr, _NO_SYSCALL
        if call.nr == NR_NANOSLEEP and regs.si:
            regs.di = regs.si
        elif call.nr == NR_CLOCK_NANOSLEEP and regs.r10:
            regs.dx = regs.r10
        write_entries(path, magic, [core])
        mended.append(call.tid)
    return mended


def carry_files(img_dir: str | os.PathLike[str], builds: Mapping[str, list[int]] | None = None) -> list[str]:
    """Make the open files of the images fit for a restore; returns the names in the file system that the restore will remove and bind.

    ``builds``: the build-ids of files that are mapped (:mod:`mig.criu.build_ids`), which the restore compares.

    Regular files may have grown or shrunk by then, as they do under a process that only stands still; CRIU would refuse that.
    Of unix sockets CRIU finds the other end of a connection that waits to be accepted only if the listening one comes first.
    """
    path = Path(img_dir) / "files.img"
    magic, entries = read_entries(path, layout.image("fdinfo").file_entry)
    held = held_files(img_dir)
    plain, unix = [e for e in entries if e.HasField("reg")], [e for e in entries if e.HasField("usk")]
    changed = _forget_sizes(held, plain) | _go_there(held, plain) | _let_ends_go(unix) | _add_builds(plain, builds or {})
    listening = [e for e in unix if e.usk.state == TCP_LISTEN]
    if listening and entries[: len(listening)] != listening:
        entries = [*listening, *(e for e in entries if not (e.HasField("usk") and e.usk.state == TCP_LISTEN))]
        changed = True
    if changed:
        write_entries(path, magic, entries)
    named = [e.usk for e in unix if not e.usk.deleted]
    names = [(name_of(usk.name_dir), os.fsdecode(usk.name.removesuffix(b"\0"))) for usk in named]
    return sorted({os.path.join(directory or "/", name) for directory, name in names if name and name[0] != "\0"})


def _add_builds(entries: Iterable[Any], builds: Mapping[str, list[int]]) -> bool:
    """Only where the size is compared, too; whether there are any."""
    lacking = [e.reg for e in entries if e.HasField("reg") and e.reg.HasField("size") and not e.reg.build_id]
    for reg in lacking:
        reg.build_id.extend(builds.get(name_of(reg.name), ()))
    return any(reg.build_id for reg in lacking)


def _let_ends_go(entries: Iterable[Any]) -> bool:
    """Keep a restore from looking for the ends that stayed; whether there are any.  ``entries``: of ``files.img``."""
    sockets = [e.usk for e in entries if e.HasField("usk")]
    stayed = {usk.ino for usk in sockets if usk.uflags & _EXTERN}
    for usk in sockets:
        if usk.ino in stayed or (usk.peer in stayed and usk.type != socket.SOCK_DGRAM and usk.name[:1] == b"\0"):  # so does its name
            usk.name = b""
        elif usk.peer in stayed and usk.type == socket.SOCK_DGRAM:
            usk.uflags |= _CALLBACK  # else CRIU waits for a socket of its own that would fill its queue
    return bool(stayed)


def let_execute(path: Path, starts: Collection[int]) -> None:
    """Of the memory in this image of a process what begins there may be executed."""
    magic, (mm,) = read_entries(path, layout.image("mm").mm_entry)
    for area in mm.vmas:
        if area.start in starts:
            area.prot |= mmap.PROT_EXEC
    write_entries(path, magic, [mm])


def for_every_criu(img_dir: str | os.PathLike[str]) -> None:
    """Let all memory that the images hold be restored from them, by the destination's CRIU too, which may be older or newer.

    CRIU marks all private anonymous pages as fit for lazy restore; a restore with lazy pages would then skip those that it did dump.
    From 4.2 on it counts the pages of an entry in a new field and leaves 0 in the old one, the only one that 4.1 reads: that would restore
    nothing, and notice it at best by the missing vdso ("ELF header magic mismatch").
    """
    old, cls = _old_count(), layout.image("pagemap").pagemap_entry
    done: dict[bytes, bytes] = {}  # forked processes have mostly the same
    for path in [*of_kind(img_dir, "pagemap"), *of_kind(img_dir, "pagemap-shmem")]:
        data = read(path)
        (n,) = _LENGTH.unpack_from(data, _MAGIC_BYTES)
        first = _MAGIC_BYTES + 4 + n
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
    """The number of the image of pages that belongs to it, and its entries."""
    data = read(path)
    (n,) = struct.unpack_from("<I", data, _MAGIC_BYTES)
    first = _MAGIC_BYTES + 4 + n
    head = layout.image("pagemap").pagemap_head.FromString(data[_MAGIC_BYTES + 4 : first])
    return head.pages_id, _entries(path, data, first, layout.image("pagemap").pagemap_entry)


def write_page_map(path: str | Path, entries: Iterable[Any]) -> None:
    """Replace the entries of a page map."""
    data = read(path)
    (n,) = _LENGTH.unpack_from(data, _MAGIC_BYTES)
    _write(path, data[: _MAGIC_BYTES + 4 + n] + packed(entries))


def packed(entries: Iterable[Any]) -> bytes:
    """As they lie in an image."""
    out = bytearray()
    for e in entries:
        b = e.SerializeToString()
        out += _LENGTH.pack(len(b)) + b
    return bytes(out)


def _write(path: str | Path, data: bytes) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o666)
    try:
        while data:  # where room runs out the first write only stops short
            data = data[os.write(fd, data) :]
    finally:
        os.close(fd)


def present(addr: int, pages: int) -> Any:
    """The entry of a page map for pages that are in the image."""
    e = layout.image("pagemap").pagemap_entry(vaddr=addr, nr_pages=pages, flags=PE_PRESENT)
    setattr(e, _old_count(), pages)
    return e


def no_huge_pages(img_dir: str | os.PathLike[str]) -> None:
    """Let a lazy restore have no transparent huge pages until all memory that is to come is watched.

    Where the kernel gives them to everybody, one that the restore fills in part reaches into memory beside it that is still to come: that
    would be there already, as zeros.  CRIU forbids them for that time only if the images have a parent, so they get one that holds nothing.
    """
    os.mkdir(parent := f"{img_dir}/parent")
    for path in of_kind(img_dir, "pagemap"):
        data = read(path)
        (n,) = _LENGTH.unpack_from(data, _MAGIC_BYTES)
        head = layout.image("pagemap").pagemap_head.FromString(data[_MAGIC_BYTES + 4 : _MAGIC_BYTES + 4 + n])
        _write(f"{parent}/{os.path.basename(path)}", data[: _MAGIC_BYTES + 4 + n])
        _write(f"{parent}/pages-{head.pages_id}.img", b"")


def exit_words(img_dir: str | os.PathLike[str], tids: Iterable[int]) -> list[tuple[int, int]]:
    """For each thread, what the kernel writes to when it ends: the address of its clear_child_tid and of its robust list's head (or 0)."""
    cls, out = layout.image("core").core_entry, []
    for tid in tids:
        path = Path(img_dir) / f"core-{tid}.img"
        if path.exists():
            _, (core,) = read_entries(path, cls)
            out.append((int(core.thread_info.clear_tid_addr), int(core.thread_core.futex_rla)))
    return out


def list_files(img_dir: str | os.PathLike[str]) -> list[ImageFile]:
    """The regular files and directories that the images hold open."""
    _, entries = read_entries(Path(img_dir) / "files.img", layout.image("fdinfo").file_entry)
    return [ImageFile(e.id, name_of(e.reg.name), e.reg.flags, e.reg.pos, e.reg.size) for e in entries if e.HasField("reg")]


def forget_sizes(img_dir: str | os.PathLike[str]) -> None:
    """What :func:`carry_files` does, for images of an older version."""
    path = Path(img_dir) / "files.img"
    magic, entries = read_entries(path, layout.image("fdinfo").file_entry)
    if _forget_sizes(held_files(img_dir), entries):
        write_entries(path, magic, entries)


def _go_there(held: Collection[int], entries: Iterable[Any]) -> bool:
    """Root and working directory are opened only to be gone to, which on a host is no question to home; whether there are any."""
    places = [e.reg for e in entries if e.HasField("reg") and stat.S_ISDIR(e.reg.mode) and e.id not in held]
    for reg in places:
        reg.flags |= os.O_PATH
    return bool(places)


def _forget_sizes(opened: Collection[int], entries: Iterable[Any]) -> bool:
    """What is only mapped to be read keeps its size: a program or library that was replaced meanwhile must not be run."""
    changed = False
    for e in entries:
        if e.HasField("reg") and e.reg.HasField("size") and (e.id in opened or e.reg.flags & os.O_ACCMODE != os.O_RDONLY):
            e.reg.ClearField("size")
            changed = True
    return changed
