"""Convert the images of a sandboxed guest between the form in which they travel and the form that CRIU reads and writes.

Images travel with paths relative to the view, and with the real user and groups, so that every node validates them as any others.
Capabilities are those inside the guest's user namespace.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from mig.criu import images, layout
from mig.criu.semaphores import IN_IMAGES
from mig.errors import MoveFailed
from mig.model import Sandbox
from mig.sandbox.devices import is_cells_device

GIVEN = "/dev/given"
"""The name in the images of a file that a guest with a view gets by its open file description at home, not by a path."""
_OVERFLOW_ID = 65534


def remove_prefix(img: str, prefix: str) -> None:
    """Make the paths that CRIU has dumped through ``prefix`` relative to the view."""
    _rename(img, lambda _, name: (name.removeprefix(prefix) or "/") if f"{name}/".startswith(f"{prefix}/") else name)


def add_prefix(img: str, prefix: str, given: Callable[[int], str]) -> None:
    """Make CRIU open the guest's files through ``prefix``. ``given`` returns the path of a description of home's by its index."""

    def path(reg: Any, name: str) -> str:
        if name == GIVEN and reg.HasField("checksum_parameter"):
            return given(reg.checksum_parameter)
        return name if not name.startswith("/") or name.startswith(("/.cell/", IN_IMAGES)) or is_cells_device(name) else prefix + name

    _rename(img, path)


def _rename(img: str, rename: Callable[[Any, str], str]) -> None:
    magic, entries = images.read_entries(file := Path(img, "files.img"), layout.image("fdinfo").file_entry)
    for reg in (e.reg for e in entries if e.HasField("reg")):
        if (new := rename(reg, name := images.name_of(reg.name))) != name:
            try:
                reg.name = new
            except ValueError:  # protobuf
                raise MoveFailed(f"in a sandbox it cannot move with the file {new!r}, whose name is not UTF-8") from None
    images.write_entries(file, magic, entries)


def check_given(img: str) -> None:
    """Raise :class:`MoveFailed` if the guest uses a file of :data:`GIVEN` by another description than home's."""
    used = images.held_files(img)
    for path in images.of_kind(img, "mm"):
        used |= {v.shmid for v in images.read_entries(path, layout.image("mm").mm_entry)[1][0].vmas if v.HasField("fdflags")}
    for e in images.read_entries(Path(img, "files.img"), layout.image("fdinfo").file_entry)[1]:
        if e.id in used and e.HasField("reg") and e.reg.name == GIVEN and not e.reg.HasField("checksum_parameter"):
            raise MoveFailed("it has mapped or reopened a file that was passed into its sandbox", hint="try again when it has closed that")


def set_real_ids(img: str, uid: int, gid: int, groups: Sequence[int]) -> None:
    """Replace the IDs that CRIU has read inside the guest's user namespace with the real ones."""
    for creds in _credentials(img):
        _set_ids(creds, uid, gid, groups)


def set_inner_ids(img: str, sandbox: Sandbox) -> list[int]:
    """Replace the real IDs with those inside the user namespace, so that CRIU changes none. Return the real UID, GID and groups."""
    found = set()
    for c in _credentials(img):
        found.add((c.uid, c.gid, *sorted(c.groups)))
        _set_ids(c, sandbox.uid if sandbox.uid >= 0 else _OVERFLOW_ID, sandbox.gid if sandbox.gid >= 0 else _OVERFLOW_ID, ())
    if len(found) != 1:
        raise MoveFailed("the threads in its user namespace differ in user or groups")
    return list(found.pop())


def _set_ids(creds: Any, uid: int, gid: int, groups: Sequence[int]) -> None:
    creds.uid = creds.euid = creds.suid = creds.fsuid = uid
    creds.gid = creds.egid = creds.sgid = creds.fsgid = gid
    creds.groups[:] = groups


def _credentials(img: str) -> Iterator[Any]:
    """Yield the credentials of each live thread, and write them back afterwards."""
    for path in images.of_kind(img, "core"):
        magic, (core,) = images.read_entries(path, layout.image("core").core_entry)
        if core.HasField("thread_core") and core.thread_core.HasField("creds"):
            yield core.thread_core.creds
            images.write_entries(Path(path), magic, [core])


def thread_counts(img: str) -> dict[int, int]:
    """Return the number of threads of each process in the images, by PID."""
    return {e.pid: len(e.threads) for e in images.read_entries(Path(img, "pstree.img"), layout.image("pstree").pstree_entry)[1]}
