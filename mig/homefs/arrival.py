"""How a guest has arrived on a mount, and whether CRIU is still restoring it."""

from __future__ import annotations

from mig.records import record


@record()
class Arrival:
    """What one mount knows of its guest's restore, mostly from the keeper's HELLO."""

    device: int = 0
    """The mount's device number on the host; 0 under an older keeper."""
    cpus: int = 0
    """How many CPUs the host has; 0 under an older keeper."""
    is_renumbered: bool = False
    """Whether the guest has had another device number."""
    is_from_home: bool = False
    is_restored: bool = False
    """Whether root's opens are the guest's own from now on.  Only the keeper of a guest that may run as root says so."""
    is_running: bool = False
    """Whether the guest itself has been seen to open a file."""
    has_opened: bool = False
    """Whether anything has been opened, as it has before any guest runs."""

    def is_restoring(self, uid: int) -> bool:
        """Return whether an open by ``uid`` is CRIU's."""
        return uid == 0 and not self.is_restored

    def is_surely_restoring(self, uid: int) -> bool:
        """Like :meth:`is_restoring`, but false under an older keeper, which never reports the end of the restore."""
        return self.device != 0 and self.is_restoring(uid)

    def is_keepers(self, uid: int) -> bool:
        """Return whether a request by ``uid`` is surely not the guest's, also in the setup of its cell, which precedes the HELLO."""
        return self.is_surely_restoring(uid) or (uid == 0 and not self.has_opened and not self.is_restored)

    def is_leaving_home(self, uid: int) -> bool:
        """Return whether an open by ``uid`` is CRIU's, for a guest that has had the file open at home."""
        return self.is_from_home and not self.is_running and self.is_restoring(uid)
