"""Builds the tracepoint filter for a path below /proc that names a process outside given PID ranges. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from mig.pids.ranges import PidRange, merge

_MAX_PATTERNS = 28
"""The most patterns that fit into a filter, which has one page."""


def patterns(ranges: Iterable[PidRange]) -> list[str]:
    """Return glob patterns for the decimal PIDs in ``ranges``. If those are too many, the smallest gaps are matched too."""
    merged = merge(ranges)
    gaps = sorted(range(1, len(merged)), key=lambda i: merged[i - 1].last - merged[i].first)[:_MAX_PATTERNS]
    while merged:
        starts = sorted(gaps)
        spans = zip([0, *starts], [*starts, len(merged)], strict=True)
        if len(found := [glob for a, b in spans for glob in _globs(merged[a].first, merged[b - 1].last)]) <= _MAX_PATTERNS:
            return found
        gaps.pop()
    return []


def _globs(first: int, last: int) -> Iterator[str]:
    while first <= last:
        free = max(n for n in range(len(str(first))) if first % 10**n == 0 and first + 10**n - 1 <= last)
        head, digit = divmod(first // 10**free, 10)
        count = min(10 - digit, (last + 1 - first) // 10**free)
        yield f"{head or ''}[{digit}-{digit + count - 1}]{'[0-9]' * free}"
        first += count * 10**free


def foreign_path(ranges: Iterable[PidRange], argument: str = "filename") -> str:
    """Return the filter on the path ``argument`` of a system call, which needs Linux 5.17."""
    own = " || ".join(f'{argument}.ustring ~ "/proc/{glob}{rest}"' for glob in patterns(ranges) for rest in ("", "/*"))
    return f'{argument}.ustring ~ "/proc/[1-9]*" && !({own})'


def foreign_name(ranges: Iterable[PidRange], argument: str = "filename") -> str:
    """Return the filter for a relative path that names such a process if it starts from /proc, or by "..", from a directory in it."""

    def any_of(globs: Iterable[str]) -> str:
        return "(" + " || ".join(f'{argument}.ustring ~ "{glob}"' for glob in globs) + ")"

    # The kernel takes a pattern that begins with a digit literally.
    own = (glob if glob[0] == "[" else f"[{glob[0]}]{glob[1:]}" for glob in patterns(ranges))
    begins = f"{any_of(['[1-9.]*'])} && {any_of(['[1-9]*', './[1-9]*', '../[1-9]*'])}"  # the first rejects most paths quickly
    return f"{begins} && {any_of(['*[0-9]', '*[0-9]/*'])} && !{any_of(glob + rest for glob in own for rest in ('', '/*'))}"
