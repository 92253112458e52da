"""Write a frozen guest's dirty pages of mapped files to home, and wait for them.

syncfs(2) starts that, but on FUSE it neither waits nor reports errors.  close(2) does both, for all pages of the file.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Collection, Iterable

from mig.errors import MoveFailed
from mig.homefs.client import prefetch
from mig.homefs.protocol import ONLY_FLUSHED
from mig.kernel import map_files, procfs


def write_back(pids: Collection[int]) -> None:
    """Flush the dirty pages of the shared file mappings of ``pids`` to home. Blocking. Raises :class:`MoveFailed` on a write error."""
    _pin_opens(pids)
    for link, path in _mapped(pids).values():
        try:
            os.close(os.open(link, ONLY_FLUSHED | os.O_CLOEXEC))
        except OSError as e:
            raise MoveFailed(f"what it wrote into its mapping of {path} could not be stored at home: {e.strerror}") from e


def _pin_opens(pids: Iterable[int]) -> None:
    """Make home open the files whose opens the relay has answered itself, by opening a directory as root (``mig/relay/cache.c``)."""
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a zombie has no root
            with contextlib.suppress(PermissionError):  # the request has reached home
                os.close(os.open(f"/proc/{pid}/root", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
            return


def _mapped(pids: Iterable[int]) -> dict[tuple[str, int], tuple[str, str]]:
    """Return the map_files link and path of each of home's files that is mapped shared and writable, by device and inode."""
    found: dict[tuple[str, int], tuple[str, str]] = {}
    with map_files.uncached_proc() as proc:
        for pid in pids:
            for m in procfs.shared_maps(pid):
                link = f"/proc/{pid}/map_files/{m.start:x}-{m.end:x}"
                if (m.dev, m.ino) not in found and prefetch.is_homes(m.path) and map_files.mode(link, proc) & stat.S_IWUSR:
                    found[m.dev, m.ino] = link, m.path
    return found
