"""The errors that users see, one class per exit code.

docs/errors.md is generated from the docstrings (``python -m omdev.manual``). A message says what failed, on which process and node, and
in what state it was left; ``hint`` says what to do. Nothing in ``mig`` exits: only the tools turn an error into an exit status.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, TypedDict


class ErrorMap(TypedDict):
    """An error in serialized form, as sent between processes and printed by ``--json``."""

    code: str
    message: str
    reasons: list[str]
    hint: str


class MigError(Exception):
    """Any other failure.

    The message says what failed and in what state it was left.
    """

    code: ClassVar[str] = "failed"
    exit_code: ClassVar[int] = 4

    def __init__(self, message: str, *, reasons: list[str] | None = None, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.reasons = list(reasons or ())
        self.hint = hint

    def to_wire(self) -> ErrorMap:
        """Serialize the error."""
        return {"code": self.code, "message": self.message, "reasons": self.reasons, "hint": self.hint}

    @staticmethod
    def from_wire(m: Mapping[str, Any] | None) -> MigError:
        """Deserialize an error. An unknown code, or None, becomes a plain :class:`MigError`."""
        m = m or {}
        cls = _BY_CODE.get(str(m.get("code")), MigError)
        return cls(str(m.get("message", "unknown error")), reasons=[str(r) for r in m.get("reasons", ())], hint=str(m.get("hint", "")))

    def lines(self) -> list[str]:
        """Return the lines that a command prints: the message, each reason, and the hint."""
        return [self.message, *(f"  - {r}" for r in self.reasons), *([f"  ({self.hint})"] if self.hint else ())]

    def one_line(self) -> str:
        """Return the message, the reasons and the hint as one line, for an event or a log."""
        return "; ".join(filter(None, [self.message, *self.reasons, self.hint]))


class BadInput(MigError):
    """The process, node or argument does not exist, or the process is already on that node; nothing was changed.

    The hint lists valid choices: the known nodes, the process that a thread belongs to, or the usage.
    """

    code = "bad-input"
    exit_code = 2


class CannotMove(MigError):
    """The process or the destination does not allow the move; ``reasons`` lists every obstacle; nothing was changed.

    Each reason ends with its remedy; cannot-move.md explains them. ``migrate --dry-run`` lists them without moving anything.
    """

    code = "cannot-move"
    exit_code = 3


class MoveFailed(MigError):
    """The move failed before its commit and was rolled back: the process runs where it was.

    The message names the cause, followed by CRIU's own error if CRIU failed. Retrying is safe. If it fails the same way again, run
    ``mosctl doctor`` on both nodes and read the logs in ``/run/mig/log``.
    """

    code = "rolled-back"
    exit_code = 4


class OutcomeUnknown(MigError):
    """The move was committed but the destination did not answer: the process stays frozen until the destination reports whether its copy
    runs.

    Bring the other node or the link back. It is polled twice a second, and the process then resumes in exactly one place. Until then
    ``mosps`` shows it as ``in-doubt``. Do not thaw it by hand: its copy may be running.
    """

    code = "unknown"
    exit_code = 5


class NotPermitted(MigError):
    """The caller may not signal this process, or the command is for root only; nothing was changed.

    Run the command as the process's user or as root.
    """

    code = "not-permitted"
    exit_code = 6


class NoDaemon(MigError):
    """No omdiscd answers on this machine.

    Start ``omdiscd`` as root and check its output. Guests keep running without it.
    """

    code = "no-daemon"
    exit_code = 7


_BY_CODE: dict[str, type[MigError]] = {
    c.code: c for c in (MigError, BadInput, CannotMove, MoveFailed, OutcomeUnknown, NotPermitted, NoDaemon)
}
