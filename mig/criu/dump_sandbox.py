"""The dump helper's part in hiding a sandbox from CRIU; ``mig/sandbox/preload.c`` is the other part."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from mig.criu import sandbox_images
from mig.kernel import mount_api
from mig.sandbox import mount_table, view

_MOUNTS = "mountinfo"
"""The name of the mount table that CRIU gets, in the image directory."""


class HiddenSandbox:
    """The sandbox of one dump. ``root`` is its view's root directory as /proc shows it, or "" if it has no view."""

    def __init__(self, img_fd: int, root: str) -> None:
        self._img, self._root = f"/proc/self/fd/{img_fd}", root
        self.has_view = bool(root)
        self._view = os.open("/", os.O_PATH | os.O_CLOEXEC)  # CRIU starts first, and needs the number
        self._prefix = f"/proc/{os.getpid()}/fd/{self._view}"

    def environment(self) -> dict[str, str]:
        """Return the variables for CRIU's environment."""
        return {"MIG_VIEW": self._prefix, "MIG_VIEW_ROOT": self._root.rstrip("/")} if self._root else {}

    def before_dump(self, pid: int, tree: Iterable[int]) -> None:
        """Open the view of the frozen process ``pid``, and write a mount table that also lists the mounts of the files of ``tree``."""
        if not self._root:
            return
        root = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_CLOEXEC)
        os.dup2(root, self._view, inheritable=False)
        os.close(root)
        ours, top = view.mounts_of("self"), mount_api.place("/")[0]
        unknown = {mount for p in tree for mount in _mounts_in_use(p)} - {m.id for m in mount_table.parse(ours)}
        lines = [b"%d %d 0:0 / /.sandbox/%d rw - tmpfs none rw\n" % (mount, top, mount) for mount in sorted(unknown)]
        # CRIU replaces the mount ID of a file that it also finds through an overlay, and then misses its --external key
        Path(self._img, _MOUNTS).write_bytes(ours.replace(b" - overlay ", b" - tmpfs ") + b"".join(lines))

    def after_dump(self) -> None:
        """Make the paths in the images relative to the view."""
        if self._root:
            os.unlink(f"{self._img}/{_MOUNTS}")
            sandbox_images.remove_prefix(self._img, self._prefix)


def _mounts_in_use(pid: int) -> set[int]:
    found = set()
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a zombie
        links = [f"{kind}/{name}" for kind in ("fd", "map_files") for name in os.listdir(f"/proc/{pid}/{kind}")]
        for link in ("root", "cwd", "exe", *links):
            if os.readlink(f"/proc/{pid}/{link}").startswith("/"):
                found.add(mount_api.place(f"/proc/{pid}/{link}")[0])
    return found
