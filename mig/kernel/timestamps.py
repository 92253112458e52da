"""When a file's timestamp can show that the file has not changed. Two changes within one tick of its file system get the same one."""

from __future__ import annotations

SETTLE_NS = 20_000_000
"""Age after which a fine timestamp is reliable: the kernel's clock for files only ticks every 10 ms at worst (CONFIG_HZ)."""
_SECOND = 10**9


def is_coarse(stamp_ns: int) -> bool:
    """Return whether a timestamp may come from a file system that stores whole seconds, as Lustre, sshfs and ext3 do."""
    return stamp_ns % _SECOND == 0


def latest(stamp_ns: int) -> int:
    """Return an upper bound of the times that a file system may have rounded down to this one. FAT stores only even seconds."""
    return stamp_ns + 2 * _SECOND - stamp_ns % (2 * _SECOND) if is_coarse(stamp_ns) else stamp_ns


def settle_ns(stamp_ns: int) -> int:
    """Return the age from which any further change gets a later timestamp than this one."""
    return latest(stamp_ns) - stamp_ns + SETTLE_NS
