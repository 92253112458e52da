"""The warnings and status 74 of a guest whose home agent is of version 0.1, and ignores notices. Its keepers apply them instead.

They travel with the guest's unread input, which that version also keeps in a checkpoint and for a stored guest. Its keepers drop them, so
they are printed before the guest can get to one.
"""

from __future__ import annotations

from mig import wire
from mig.agent.resources import ipc_claims
from mig.agent.termination.exit_report import MAX_WARNINGS, UNRELIABLE
from mig.cell.resources.guest_stderr import GuestStderr
from mig.messages import home
from mig.messages.message import Message
from mig.messages.migration import WARNINGS


def as_notice(m: Message) -> home.Notice | None:
    """Return what a newer home would tell the user on this message from a keeper."""
    match m:
        case home.Notice():
            return m
        case home.IpcObjects(objects=objects, final=True):
            return ipc_claims.describe_destroyed(objects)
    return None


def take_carried(rest: dict[int, bytes]) -> list[home.Notice]:
    """Remove the notices of earlier keepers from ``rest``, the unread input of an arriving guest, and return them."""
    packed = rest.pop(WARNINGS, None)
    return [home.Notice.from_map(m) for m in wire.unpack(packed)["notices"][: MAX_WARNINGS + 1]] if packed else []


class OlderHome:
    """The notices that home has ignored. ``what`` is the job's name in them; ``has_checkpoints``: it may be restarted."""

    def __init__(self, what: str, *, has_checkpoints: bool) -> None:
        self._what, self.has_checkpoints = what, has_checkpoints
        self.stderr = GuestStderr()
        self._notices: dict[str, home.Notice] = {}
        self._printed: set[str] = set()

    @property
    def _is_unreliable(self) -> bool:
        return any(notice.unreliable for notice in self._notices.values())

    def keep(self, notice: home.Notice) -> None:
        """Keep a notice, if it is one to be printed."""
        if (notice.unreliable and not self._is_unreliable) or (
            (notice.prints or notice.unreliable) and len(self._notices) < MAX_WARNINGS and notice.text not in self._notices
        ):
            self._notices[notice.text] = notice

    def _due(self) -> list[home.Notice]:
        """Return the notices for the guest's exit. The reason for status 74 is repeated there."""
        return [notice for notice in self._notices.values() if notice.unreliable or notice.text not in self._printed]

    def carried(self) -> dict[int, bytes]:
        """Return the entry that takes the notices along with the guest's unread input."""
        return {WARNINGS: wire.dumps({"notices": [notice.to_map() for notice in due]})} if (due := self._due()) else {}

    async def print_early(self, older_node: str = "") -> None:
        """Print the new warnings before the guest's exit, because it closes its standard error or may go on at ``older_node``."""
        if self.has_checkpoints and self.stderr.is_channel and not self._is_unreliable:
            return  # after a restart from an earlier checkpoint, home would drop as many bytes of the guest's own output
        lines = list(self._notices)
        if older_node and self._is_unreliable:
            lines.append(f"it may exit with status 0 all the same, if it goes on at {older_node}, which runs an older version")
        lines = [line for line in lines if line not in self._printed]
        self._printed.update(lines)
        await self.stderr.write(self._what, lines)

    async def print_at_exit(self, status: int) -> int:
        """Print the warnings of a guest that has exited with the wait status ``status``, and return the one to report."""
        await self.stderr.write(self._what, [notice.text for notice in self._due()])
        return UNRELIABLE << 8 if self._is_unreliable and not status else status
