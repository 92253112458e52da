"""Device numbers of terminals."""

from __future__ import annotations

import fcntl
import os
import struct

DEV_TTY, DEV_CONSOLE, DEV_PTMX = (os.makedev(5, minor) for minor in range(3))
TIOCGDEV = 0x80045432


def pts_index(device: int) -> int:
    """Return N for the device number of /dev/pts/N, or -1 if the device is not a pty slave."""
    major = os.major(device)
    return (major - 136) * 256 + os.minor(device) if 136 <= major <= 143 else -1


def device_of(fd: int) -> int:
    """Return the device number of the terminal behind ``fd``, even if opened as ``/dev/tty``. Raises ``OSError`` (``EIO``) after a
    hangup.
    """
    (device,) = struct.unpack("I", fcntl.ioctl(fd, TIOCGDEV, bytes(4)))
    return int(device)
