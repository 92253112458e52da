"""Mark, in the images, the open files whose offset the guest shares with processes at home (:mod:`mig.homefs.special.file_offsets`).

A mark is stored in two fields of the file's entry that CRIU uses only for checksums. So it travels with the images, including into
checkpoints, and older versions ignore it.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from mig.criu import images, layout, opened_paths
from mig.kernel import libc, mount_api, procfs

_AT_END, _CONTENDED = 1, 2
_NO_SEEK = (1 << 64) - 1


class Shared(NamedTuple):
    """A shared open file description at the source. ``fd`` is our duplicate, ``position`` the real offset.

    ``contended`` says whether other processes have used it.
    """

    fd: int
    position: int
    contended: bool = False


class Mark(NamedTuple):
    """A marked file at the destination. ``pid`` (in-cell) and ``fd`` identify one of the guest's descriptors for it."""

    pid: int
    fd: int
    name: str
    flags: int
    position: int
    at_end: bool
    contended: bool


def mark(img: str, shared: Mapping[int, Shared], targets: procfs.Targets) -> None:
    """Mark the descriptions in ``shared`` (by index in the guest's facts) that the frozen processes have open in ``targets``."""
    holders = {index: holder for index, s in sorted(shared.items(), reverse=True) if (holder := _holder(s.fd, targets))}
    if not holders:
        return
    files = opened_paths.descriptors(img)
    by_id = {files[h].id: index for index, h in holders.items() if h in files}  # of several indexes of one description the lowest
    magic, entries = _entries(img)
    found = {e.id: e for e in entries if e.id in by_id and e.id not in _remapped(img)}
    new_ids = {old: new for new, old in enumerate(found, max(e.id for e in entries) + 1)}
    for old, e in found.items():  # an entry of its own: a mapping of the same file may have the same one
        s, copy = shared[by_id[old]], type(e)()
        copy.CopyFrom(e)
        copy.id = copy.reg.id = new_ids[old]
        copy.reg.pos, copy.reg.checksum_parameter = s.position, by_id[old]
        copy.reg.flags &= ~os.O_DIRECT  # see mig.homefs.ioctls.share
        copy.reg.checksum_config = _AT_END * (s.position == os.fstat(s.fd).st_size) | _CONTENDED * s.contended
        entries.append(copy)
    images.write_entries(Path(img) / "files.img", magic, entries)
    for path in images.of_kind(img, "fdinfo"):
        magic, descriptors = images.read_entries(path, layout.image("fdinfo").fdinfo_entry)
        for d in descriptors:
            d.id = new_ids.get(d.id, d.id)
        images.write_entries(Path(path), magic, descriptors)


def external_keys(fds: Mapping[int, int]) -> dict[str, int]:
    """Return the index of each of our descriptors ``fds`` by the ``--external`` key that keeps CRIU from looking up its path."""
    return {"file[{:x}:{:x}]".format(*mount_api.place(f"/proc/self/fd/{fd}")): index for index, fd in fds.items()}


def name_external(img: str, paths: Mapping[str, str | None]) -> None:
    """Turn files that CRIU dumped as external into regular entries, using ``paths`` by external key.

    Raises ``FileNotFoundError`` if a path is None.
    """
    magic, entries = _entries(img)
    for reg in (e.reg for e in entries if e.HasField("reg") and e.reg.ext and e.reg.name in paths):
        if (path := paths[reg.name]) is None:
            raise FileNotFoundError(errno.ENOENT, "the file has been deleted")
        reg.name = path
        reg.ClearField("ext")
    images.write_entries(Path(img) / "files.img", magic, entries)


def marks(img: str) -> dict[int, Mark]:
    """Return the marked files in the images, by index in the guest's facts."""
    marked = {e.id: e.reg for e in _entries(img)[1] if _is_marked(e)}
    found = {}
    for (pid, fd), f in opened_paths.descriptors(img).items() if marked else ():
        if (reg := marked.get(f.id)) is not None:
            how = reg.checksum_config
            found[reg.checksum_parameter] = Mark(pid, fd, f.name, reg.flags, reg.pos, bool(how & _AT_END), bool(how & _CONTENDED))
    return found


def add_flags(img: str, flags: Mapping[int, int]) -> None:
    """Have CRIU open marked files, by index, with these flags too."""

    def change(reg: Any) -> None:
        reg.flags |= flags.get(reg.checksum_parameter, 0)

    _change(img, change)


def lead(img: str, fds: Mapping[int, int]) -> None:
    """Patch the marked files, by index, so that CRIU gives the guest our descriptors ``fds`` without seeking."""

    def change(reg: Any) -> None:
        if (fd := fds.get(reg.checksum_parameter)) is not None:
            reg.name, reg.pos = f"/.cell/master/{os.getpid()}/{fd}", _NO_SEEK

    _change(img, change)


def _change(img: str, change: Callable[[Any], None]) -> None:
    magic, entries = _entries(img)
    for e in filter(_is_marked, entries):
        change(e.reg)
    images.write_entries(Path(img) / "files.img", magic, entries)


def _entries(img: str) -> tuple[bytes, list[Any]]:
    return images.read_entries(Path(img) / "files.img", layout.image("fdinfo").file_entry)


def _is_marked(e: Any) -> bool:
    return bool(e.HasField("reg") and e.reg.HasField("checksum_parameter"))


def _remapped(img: str) -> set[int]:
    """Return the IDs of deleted files, of which the guest gets a private copy."""
    path = Path(img) / "remap-fpath.img"
    entries = images.read_entries(path, layout.image("remap_file_path").remap_file_path_entry)[1] if path.exists() else []
    return {e.orig_id for e in entries}


def _holder(ours: int, targets: procfs.Targets) -> tuple[int, int] | None:
    name, me = os.readlink(f"/proc/self/fd/{ours}"), os.getpid()
    named = ((pid, fd) for pid, its in targets.items() for fd, to in its.items() if to == name)
    return next(((procfs.inner(pid), fd) for pid, fd in named if libc.kcmp(me, pid, libc.KCMP_FILE, ours, fd) == 0), None)
