"""A file system whose timestamps are whole seconds, like those of Lustre and sshfs."""

from __future__ import annotations

import time
from pathlib import Path


def mount_command(image: Path, place: Path | str) -> str:
    """Return the shell command that makes one in the file ``image``, and mounts it."""
    return f"mkfs.ext4 -q -I 128 {image} 8M >/dev/null 2>&1 && mount -o loop {image} {place} && chmod 777 {place}"


def wait_for_next_second() -> None:
    time.sleep(1.02 - time.time() % 1)
