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


def foreign_path(ranges: Iterable[PidRange], argument: str = "filename", also: Iterable[str] = (), *, anywhere: bool = False) -> str:
    """Return the filter on the path ``argument`` of a system call, which needs Linux 5.17. The globs ``also`` match in any case.

    With ``anywhere``, every directory may be a symbolic link to /.
    """

    def any_of(globs: Iterable[str]) -> str:
        return "(" + " || ".join(f'{argument}.ustring ~ "{glob}"' for glob in globs) + ")"

    own = any_of(f"/proc/{glob}{rest}" for glob in patterns(ranges) for rest in ("", "/*"))
    below = "?*/proc/[1-9]*" if anywhere else "*./proc/[1-9]*"
    unusual = any_of(["//proc/[1-9]*", "/proc//[1-9]*", "/proc/*./[1-9]*", "proc/[1-9]*", below, *also])
    return f"{any_of(['*proc*'])} && ({unusual} || ({any_of(['/proc/[1-9]*'])} && !{own}))"  # the first rejects most paths quickly
