"""Preserve CRIU's link-remap files, for open files whose original name was unlinked but that have another hard link.

CRIU creates a temporary link to such a file for the restore, and removes it at the end of a leave-running dump. Our dumped processes
stay frozen instead, so the link has to last until the restore removes it or the move is aborted.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from mig.criu import images, layout
from mig.kernel import as_owner


class Links:
    """The link-remap files of the dump into ``img_fd``. Use it in the mount namespace in which the dump runs."""

    def __init__(self, img_fd: int, owner: as_owner.Owner) -> None:
        self._owner = owner
        self._img = Path(f"/proc/self/fd/{img_fd}")
        self._held: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._held)

    def hold(self, script: str, _pid: int) -> None:
        """Handle a CRIU notification: at ``post-dump``, open the links before CRIU removes them."""
        if script == "post-dump":
            flags = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
            self._held = {name: as_owner.if_denied(self._owner, os.open, name, flags) for name in _names(self._img)}

    def make(self) -> None:
        """Recreate the links after the dump. Raises ``OSError``."""
        try:
            for name, fd in self._held.items():
                # with a directory Python calls linkat(2), which follows; it does not matter for an absolute name
                as_owner.if_denied(self._owner, os.link, f"/proc/self/fd/{fd}", name, dst_dir_fd=fd, follow_symlinks=True)
                os.close(fd)
        except OSError:
            self.remove()
            raise

    def remove(self) -> None:
        """Remove the links because there will be no restore. Idempotent."""
        for name in self._held:
            with contextlib.suppress(FileNotFoundError):
                as_owner.if_denied(self._owner, os.unlink, name)
        self._held.clear()


def remove(img: str, owner: as_owner.Owner) -> None:
    """Remove the links of a dump whose helper was killed. The caller must see the same file system as the helper did."""
    for name in _names(Path(img)):
        with contextlib.suppress(FileNotFoundError):
            as_owner.if_denied(owner, os.unlink, name)


def _names(img: Path) -> list[str]:
    if not (img / "remap-fpath.img").exists():
        return []
    remap = layout.image("remap_file_path")
    _, remaps = images.read_entries(img / "remap-fpath.img", remap.remap_file_path_entry)
    linked = {e.remap_id for e in remaps if e.remap_type == remap.LINKED}
    _, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    return [os.path.join("/", images.name_of(e.reg.name)) for e in files if e.id in linked and e.HasField("reg")]
