"""An exception of the kernel's or of Python's, as an error that a user can read."""

from __future__ import annotations

import errno

from mig.errors import MigError

_AGAIN = "try again"
_NODES = "see `mosctl status`, and try again when both nodes are there"
_ROOM = {
    errno.ENOMEM: "there is not enough memory",
    errno.ENOSPC: "the disk or tmpfs for the images is full",
    errno.EMFILE: "too many files are open",
    errno.ENFILE: "too many files are open on the machine",
    errno.EAGAIN: "there are too many processes, or not enough memory",
    errno.EDQUOT: "the quota of a disk is full",
    errno.EROFS: "a disk is read-only",
}


def shortage(e: BaseException | None) -> OSError | None:
    """What this node lacks, if that is the cause of ``e``: the same may work later."""
    while e is not None:
        if isinstance(e, OSError) and e.errno in _ROOM:
            return e
        if isinstance(e, MemoryError):
            return OSError(errno.ENOMEM, "Cannot allocate memory")
        if isinstance(e, RuntimeError) and "start new thread" in str(e):  # Python has no class for it
            return OSError(errno.EAGAIN, str(e))
        e = e.__cause__
    return None


def failure(what: str, e: BaseException, left: str = "") -> MigError:
    """``what`` failed for ``e``, and how that has ``left`` things."""
    said = in_words(e)
    return MigError(f"{what}: {said.message}" + (f"; {left}" if left else ""), reasons=said.reasons, hint=said.hint)


def in_words(e: BaseException) -> MigError:
    """The error itself if it is one of ours; else one that says what it means and what to do, the exception's own words as a reason."""
    if isinstance(e, MigError):
        return e
    said = [f"{type(e).__name__}: {e}"] if str(e) else []
    if isinstance(e, ProcessLookupError):
        return MigError("a process of it ended just then", reasons=said, hint=_AGAIN)
    if isinstance(e, TimeoutError):
        return MigError("its time ran out", reasons=said, hint="a node is very busy, or the link is slow: try again later")
    if isinstance(e, EOFError):
        return MigError("the connection to the other node ended", reasons=said, hint=_NODES)
    if isinstance(e, ConnectionError):
        return MigError("the connection to the other node broke", reasons=said, hint=_NODES)
    if (short := shortage(e)) and short.errno:
        hint = "mount it for writing; dmesg may tell why" if short.errno == errno.EROFS else "free some on both nodes, or take another node"
        return MigError(_ROOM[short.errno], reasons=said, hint=hint)
    if isinstance(e, PermissionError) and e.filename:
        return MigError(f"there is no permission for {e.filename}", reasons=said, hint="see its owner, mode and attributes (lsattr)")
    return MigError(
        "something happened that this program does not foresee", reasons=said or [type(e).__name__],
        hint="try again; if it happens again, report this with /run/mig/log of both nodes",
    )  # fmt: skip
