"""Keep the semaphores that stay at home (:mod:`mig.semaphores`) out of a dump, and substitute other files for them in a restore."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from mig.criu import images, layout, unlinked
from mig.errors import MigError
from mig.kernel import procfs, semaphore_files
from mig.model import External, twin_key

IN_IMAGES = "/dev/shm//semaphore/"
"""The prefix of a semaphore's name in the images, before its number. No path from the kernel has a double slash."""
NOT_SAVED = "it shares semaphores with processes that would not be saved with it: start the whole program with mosrun -A"


def external_names(pids: Iterable[int], keys: Sequence[str]) -> dict[str, int]:
    """Return the numbers of the semaphores of these frozen processes, by the ``--external`` name that keeps CRIU from copying them."""
    names = {}
    for number, link in semaphore_files.mappings(pids, keys):
        with contextlib.suppress(FileNotFoundError):  # the process was killed
            fd = os.open(link, os.O_PATH | os.O_CLOEXEC)
            try:
                names[f"file[{procfs.descriptor(os.getpid(), fd).mnt_id:x}:{unlinked.hashed(os.fstat(fd).st_ino):x}]"] = number
            finally:
                os.close(fd)
    return names


def mapped_paths(pids: Iterable[int], keys: Sequence[str]) -> dict[str, int]:
    """Return the numbers of the semaphores of these frozen processes by their paths.

    A cell at home lacks the mount of the agent's files. If its root is an overlay, CRIU assigns a named one to that, and so misses its
    ``--external`` name.
    """
    found = {}
    for number, link in semaphore_files.mappings(pids, keys):
        with contextlib.suppress(FileNotFoundError):  # the process was killed
            found[os.readlink(link)] = number
    return found


def mark_shared(img_dir: str, names: Mapping[str, int], externals: Iterable[External]) -> None:
    """Patch a dump: number the semaphores with these external ``names`` or paths, and make two pipes of each that is used both ways."""
    path, deleted = Path(img_dir) / "files.img", unlinked.ghosts(Path(img_dir))  # the path of a deleted file may be a semaphore's now
    magic, entries = images.read_entries(path, layout.image("fdinfo").file_entry)
    write_ends = {twin_key(e.key): int(e.key[len("pipe:[") : -1]) for e in externals if e.two_way}
    for e in entries:
        if e.HasField("reg") and (name := images.name_of(e.reg.name)) in names and e.id not in deleted:
            e.reg.name = f"{IN_IMAGES}{names[name]}"
            for field in ("ext", "size", "mode", "mnt_id"):
                e.reg.ClearField(field)
        elif e.HasField("pipe") and e.pipe.flags & os.O_ACCMODE == os.O_WRONLY:
            e.pipe.pipe_id = write_ends.get(f"pipe:[{e.pipe.pipe_id}]", e.pipe.pipe_id)
    images.write_entries(path, magic, entries)


def substitute(img_dir: str, files: Mapping[str, int]) -> None:
    """Patch the images so that our CRIU child maps ``files``, which are keyed by name in the images, in place of the semaphores.

    Raises :class:`MigError` for a semaphore that is not among them, or of which a process would get a descriptor.
    """
    path = Path(img_dir) / "files.img"
    if IN_IMAGES.encode() not in procfs.read(path):
        return
    magic, entries = images.read_entries(path, layout.image("fdinfo").file_entry)
    held = images.held_files(img_dir)
    for e in entries:
        if e.HasField("reg") and (name := images.name_of(e.reg.name)).startswith(IN_IMAGES):
            if name not in files or e.id in held:
                raise MigError(f"the images have a semaphore {name.removeprefix(IN_IMAGES)} in another way than was agreed")
            e.reg.name = f"/.cell/master/{os.getpid()}/{files[name]}"  # see mig.cell.namespaces.ptys
    images.write_entries(path, magic, entries)
