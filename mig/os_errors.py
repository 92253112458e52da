"""Translates exceptions from the kernel or from Python into errors that a user can act on."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator

from mig.errors import MigError

_AGAIN = "try again"
_NODES = "see `mosctl status`, and try again when both nodes are there"
_SHORTAGES = {
    errno.ENOMEM: "there is not enough memory",
    errno.ENOSPC: "the disk or tmpfs for the images is full",
    errno.EMFILE: "too many files are open",
    errno.ENFILE: "too many files are open on the machine",
    errno.EAGAIN: "there are too many processes, or not enough memory",
    errno.EDQUOT: "the quota of a disk is full",
    errno.EROFS: "a disk is read-only",
}


def shortage(e: BaseException | None) -> OSError | None:
    """Return the resource shortage (memory, disk, descriptors, processes) that caused ``e``, or None. Such a failure may be retried
    later.
    """
    while e is not None:
        if isinstance(e, OSError) and e.errno in _SHORTAGES:
            return e
        if isinstance(e, MemoryError):
            return OSError(errno.ENOMEM, "Cannot allocate memory")
        if isinstance(e, RuntimeError) and "start new thread" in str(e):  # Python has no class for it
            return OSError(errno.EAGAIN, str(e))
        e = e.__cause__
    return None


@contextlib.contextmanager
def suppress_unless_shortage() -> Iterator[None]:
    """Suppress an ``OSError`` such as that of a missing file. A shortage tells nothing about the file, so it is raised."""
    try:
        yield
    except OSError as e:
        if shortage(e):
            raise


def failure(what: str, e: BaseException, left: str = "") -> MigError:
    """Return an error saying that ``what`` failed because of ``e``; ``left`` describes the state that it was left in."""
    details = explain_exception(e)
    return MigError(f"{what}: {details.message}" + (f"; {left}" if left else ""), reasons=details.reasons, hint=details.hint)


def explain_exception(e: BaseException) -> MigError:
    """Return ``e`` if it is a :class:`MigError`; otherwise wrap it in one with an explanation, a hint, and the original text as a
    reason.
    """
    if isinstance(e, MigError):
        return e
    details = [f"{type(e).__name__}: {e}"] if str(e) else []
    if isinstance(e, ProcessLookupError):
        return MigError("one of its processes exited at that moment", reasons=details, hint=_AGAIN)
    if isinstance(e, TimeoutError):
        return MigError("it timed out", reasons=details, hint="a node is very busy, or the link is slow: try again later")
    if isinstance(e, EOFError):
        return MigError("the connection to the other node ended", reasons=details, hint=_NODES)
    if isinstance(e, ConnectionError):
        return MigError("the connection to the other node broke", reasons=details, hint=_NODES)
    if (short := shortage(e)) and short.errno:
        hint = "mount it for writing; dmesg may show why" if short.errno == errno.EROFS else "free some on both nodes, or take another node"
        return MigError(_SHORTAGES[short.errno], reasons=details, hint=hint)
    if isinstance(e, PermissionError) and e.filename:
        return MigError(f"there is no permission for {e.filename}", reasons=details, hint="see its owner, mode and attributes (lsattr)")
    return MigError(
        "an unexpected error occurred", reasons=details or [type(e).__name__],
        hint="try again; if it happens again, report this with /run/mig/log of both nodes",
    )  # fmt: skip
