"""When a file's timestamp can show that the file has not changed. Two changes within one tick of its file system get the same one."""

from __future__ import annotations

SETTLE_NS = 20_000_000
"""Age after which a fine timestamp is reliable: the kernel's clock for files only ticks every 10 ms at worst (CONFIG_HZ)."""
_SECOND = 10**9


def is_coarse(stamp_ns: int) -> bool:
    """Return whether a timestamp may come from a file system that stores whole seconds, as Lustre, sshfs and ext3 do."""
    return stamp_ns % _SECOND == 0


def settle_ns(stamp_ns: int) -> int:
    """Return the age from which any further change gets a later timestamp than this one. FAT stores only even seconds."""
    if not is_coarse(stamp_ns):
        return SETTLE_NS
    return SETTLE_NS + (_SECOND if stamp_ns // _SECOND % 2 else 2 * _SECOND)
