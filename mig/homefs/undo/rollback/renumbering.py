"""Keep :func:`progress.first_keys` valid when a boot changes device numbers, as it may for btrfs, NFS and overlays.

The file ``devices`` in the undo log has the top directory of each device on which a rollback has recreated files.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from pathlib import Path

import msgpack

from mig.homefs.undo import files
from mig.homefs.undo.records import Damaged
from mig.homefs.undo.rollback import progress, rights


def note(directory: str, devices: Collection[int], paths: Iterable[bytes], user: rights.User) -> None:
    """Record the top directories of ``devices``, which are found from ``paths``."""
    tops = dict(before := _read(directory))
    for path in paths if set(devices) - tops.keys() else ():
        if (device := _device(path, user)) in devices and device not in tops:
            while path != b"/" and _device(os.path.dirname(path), user) == device:
                path = os.path.dirname(path)
            tops[device] = path
    if tops != before:
        _write(directory, tops)


def follow(directory: str, user: rights.User) -> None:
    """Transfer the inode numbers of recreated files to the present numbers of their devices.  Raises :class:`Damaged`."""
    tops = _read(directory)
    if moved := {then: now for then, path in tops.items() if (now := _device(path, user)) not in (0, then)}:
        first = {key: was[1] for key, was in progress.first_keys(directory).items() if key[0] in moved}
        progress.record_recreated(directory, {key: key[1] for key in first} | {(moved[dev], ino): was for (dev, ino), was in first.items()})
        _write(directory, {moved.get(device, device): path for device, path in tops.items()})


def _device(path: bytes, user: rights.User) -> int:
    try:
        with rights.acting_as(user):
            return rights.reading(lambda: os.lstat(path)).st_dev
    except OSError:  # it is gone
        return 0


def _read(directory: str) -> dict[int, bytes]:
    file = Path(directory, progress.DEVICES)
    try:
        return {int(device): os.fsencode(top) for device, top in msgpack.unpackb(file.read_bytes())}
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError) as e:
        raise Damaged(f"{file} is damaged; if root removes it, the job can resume, but may see new inode numbers") from e


def _write(directory: str, tops: dict[int, bytes]) -> None:
    files.write_atomically(Path(directory, progress.DEVICES), msgpack.packb(list(tops.items())))
