"""Preserve the paths of a guest's unix sockets while a move can still fail.

The restore unlinks and rebinds each path, so an aborted move would leave it dangling.  The old socket is therefore set aside in its
directory, and put back if the process resumes where it was.  It is renamed, not linked: the kernel, and CRIU at the next dump, consider
a socket deleted once its original name is removed.
"""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from mig.homefs.credentials import Credentials, Groups
from mig.homefs.guest import Guest

log = logging.getLogger(__name__)


MARK = ".mig-moving"


def spare(name: str) -> str:
    """Return the path at which the socket ``name`` is set aside."""
    directory, base = os.path.split(name)
    return os.path.join(directory, f".{base}{MARK}")


def keep(names: Iterable[str]) -> list[str]:
    """Set each socket aside and return the paths for which that worked.  Other files, and sockets that cannot be renamed, are left
    alone.
    """
    kept = []
    for name in names:
        try:
            if stat.S_ISSOCK(os.lstat(name).st_mode):
                os.rename(name, spare(name))
                kept.append(name)
        except FileNotFoundError:
            pass  # nobody can reach it by that name any more
        except OSError as e:
            log.warning("the socket %s cannot be kept, should the move fail: %s", name, e.strerror)
    return kept


def put_back(kept: Iterable[str]) -> None:
    """Restore each old socket to its path.  A spare link stays until :func:`forget`, so this can be repeated."""
    for name in kept:
        aside = spare(name)
        try:
            old = os.lstat(aside)
            if stat.S_ISSOCK(old.st_mode) and not _same(name, old):
                os.rename(aside, name)
                os.link(name, aside, follow_symlinks=False)
        except FileNotFoundError:
            pass  # it never was put aside
        except OSError as e:
            log.error("the socket %s could not be put back: %s", name, e.strerror)


def forget(kept: Iterable[str]) -> None:
    """Remove the sockets that were set aside."""
    for name in kept:
        aside = spare(name)
        try:
            if stat.S_ISSOCK(os.lstat(aside).st_mode):
                os.unlink(aside)
        except FileNotFoundError:
            pass
        except OSError as e:
            log.warning("%s stays behind: %s", aside, e.strerror)


def _same(name: str, as_: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.lstat(name), as_)
    except FileNotFoundError:
        return False


class SavedSockets:
    """The sockets that are set aside for one guest.  All operations run with the guest's credentials."""

    def __init__(self) -> None:
        self.kept: list[str] = []

    def keep(self, names: Iterable[str], guest: Guest, groups: Groups) -> int:
        """Set the sockets ``names`` aside as the guest, and return how many were."""
        self.kept = _as(guest, groups, lambda: keep(names)) if names else []
        return len(self.kept)

    def put_back(self, guest: Guest, groups: Groups) -> None:
        """Restore the sockets to their paths as the guest."""
        if self.kept:
            _as(guest, groups, lambda: put_back(self.kept))

    def forget(self, guest: Guest, groups: Groups) -> None:
        """Remove the spare sockets as the guest."""
        if self.kept:
            _as(guest, groups, lambda: forget(self.kept))
        self.kept = []


def _as[T](guest: Guest, groups: Groups, what: Callable[[], T]) -> T:
    def act() -> T:
        Credentials(groups, guest).become(guest.uid, guest.gid)
        return what()

    # use a separate thread, because dropping capabilities is irreversible
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(act).result()
