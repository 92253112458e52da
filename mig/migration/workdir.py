"""The work directory of one move.  Its images hold the memory of a process and are restored as root, so only root may reach them."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import time
from pathlib import Path

from mig import paths
from mig.errors import MoveFailed
from mig.kernel import pidfd
from mig.model import ProcessId

CANDIDATES = (paths.WORK, Path("/dev/shm/mig"), paths.STATE / "work")
"""Base directories for images, in order of preference: /run and /dev/shm are in memory; the disk is slower but larger."""
_LEGACY = Path("/var/tmp/mig")
"""The base directory used by helpers of version 0.1.0, which outlive an upgrade."""
DISK = paths.STATE / "stored"
"""The directory for the images of stored guests. They are useless after a reboot, which ends the home agent and the deputy."""
LEFT_ON_DISK = 0.05
"""Fraction of the disk that must stay free after storing images."""
MARGIN = 64 << 20
"""Headroom in bytes for everything that CRIU writes other than pages, including ghost files."""
_OWNER = "owner"
_OWNERLESS_S = 30.0
"""Seconds after which an unchanged directory that names no owner is no longer being created or removed."""


def make(mid: str, side: str, need: int) -> Path:
    """Create a work directory for ``need`` bytes of images. Raises :class:`MoveFailed` if no base directory has enough space."""
    tried = []
    for base in CANDIDATES:
        try:
            base.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):
                base.mkdir(mode=0o700)
        except OSError as e:
            tried.append(f"{base} ({e.strerror})")
            continue
        if not _trusted(base):
            tried.append(f"{base} (not used: another user controls it)")
            continue
        v = os.statvfs(base)
        if v.f_bavail * v.f_frsize >= need + MARGIN:
            return _create(base / f"{mid}.{side}")
        tried.append(str(base))
    hint = "free some memory, or enlarge /run (mount -o remount,size=...)"
    raise MoveFailed(f"no room for {need >> 20} MiB of images in any of {', '.join(tried)}", hint=hint)


def existing() -> list[Path]:
    """Return all work directories on this node, whether or not their owner is alive."""
    return [d for base in (*CANDIDATES, _LEGACY, DISK) if _trusted(base) for d in sorted(base.iterdir())]


def _trusted(base: Path) -> bool:
    """Whether ``base`` is a directory that no other user has made, can write to, or can replace."""
    try:
        own, parent = base.lstat(), base.parent.stat()
    except FileNotFoundError:
        return False
    writable = stat.S_IWGRP | stat.S_IWOTH
    if not stat.S_ISDIR(own.st_mode) or own.st_uid != os.geteuid() or own.st_mode & writable:
        return False
    return parent.st_uid in (0, os.geteuid()) and (not parent.st_mode & writable or bool(parent.st_mode & stat.S_ISVTX))


def make_on_disk(mid: str, need: int) -> Path:
    """Create a work directory on disk, for images that may be kept for days. Raises :class:`MoveFailed` if there is not enough space."""
    DISK.mkdir(mode=0o700, parents=True, exist_ok=True)
    room_on_disk(DISK, need)
    return _create(DISK / f"{mid}.destination")


def room_on_disk(place: Path, need: int) -> None:
    """Raise :class:`MoveFailed` if the file system of ``place`` has no space for ``need`` bytes of images plus headroom."""
    v = os.statvfs(place)
    if v.f_bavail * v.f_frsize < need + MARGIN + LEFT_ON_DISK * v.f_blocks * v.f_frsize:
        raise MoveFailed(f"no room for {need >> 20} MiB of images in {place}", hint="free some space on that disk")


def _create(d: Path) -> Path:
    shutil.rmtree(d, ignore_errors=True)
    d.mkdir(mode=0o700)  # CRIU writes its images with mode 0644
    (d / "img").mkdir()
    me = pidfd.identity(os.getpid())
    (d / _OWNER).write_text(f"{me.pid} {me.start} {me.boot}")
    return d


def delete_images(d: Path) -> None:
    """Delete the images in the work directory ``d``, and keep CRIU's logs. Whatever remains is deleted with the directory."""
    with contextlib.suppress(OSError):
        for image in list((d / "img").rglob("*.img")):
            image.unlink()


def owner(d: Path) -> ProcessId | None:
    """Return the process that has created the work directory ``d``, if that names it."""
    try:
        pid, start, boot = (d / _OWNER).read_text().split()
        return ProcessId(int(pid), int(start), boot)
    except (OSError, ValueError):
        return None


def has_dead_owner(d: Path) -> bool:
    """Return whether the work directory ``d`` names the process that created it, and that has exited."""
    return (who := owner(d)) is not None and not pidfd.still(who)


def is_ownerless(d: Path) -> bool:
    """Return whether the work directory ``d`` has named no owner for long.

    It names none while it is being created or removed. That lasts if its process is killed then, or if CRIU is still writing, so that
    the removal is incomplete.
    """
    try:
        with contextlib.suppress(FileNotFoundError):
            if (d / _OWNER).stat().st_size:
                return False
        return time.time() - d.stat().st_mtime > _OWNERLESS_S
    except OSError:  # it is gone, or is no directory
        return False
