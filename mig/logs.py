"""Rate-limited logging to standard error, for omdiscd and its helpers.

Each event is one line. A helper's lines carry its name and the id of the current move.

If ``JOURNAL_STREAM`` shows that systemd's journal reads standard error (systemd.exec(5)), lines begin with their severity, ``<3>`` to
``<7>`` (sd-daemon(3)), and the journal adds the time. Otherwise they begin with a timestamp.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable
from dataclasses import field

from mig import escaping
from mig.records import record

MOST = 30
"""Maximum lines from one call site in :data:`PERIOD`; further ones are only counted, so that a peer or user cannot fill the disk."""
MOST_OF_HELPERS = 100
"""The same limit for helpers, which log a dozen steps for each move."""
PERIOD = 10.0
TRACEBACKS = 60.0
"""Seconds for which repeats of the same exception from the same place are suppressed: a retry loop would log it endlessly."""

_MOVE = "MIG_MOVE"
_SEVERITIES = ((logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))


def to_stderr(level: int = logging.INFO, who: str = "") -> None:
    """Set up logging for this process. ``who`` is the helper's name, which prefixes every line."""
    handler = logging.StreamHandler(sys.stderr)
    begin = f"{who}: " if who else ""
    file = LineFormatter(f"%(asctime)s %(levelname)s {begin}%(message)s")
    handler.setFormatter(JournalFormatter(f"{begin}%(message)s") if journal_reads(2) else file)
    handler.addFilter(RateFilter(Rates(MOST_OF_HELPERS if who else MOST), time.monotonic))
    handler.addFilter(_marked)
    # Setting a level writes to every logger, and so copies a page for each in a forked helper.
    logging.basicConfig(level=None if level == logging.root.level else level, handlers=[handler])


def about(move: str) -> None:
    """Tag all further log lines of this process and of helpers that it starts with the move id ``move``; "" removes the tag."""
    if move:
        os.environ[_MOVE] = move
    else:
        os.environ.pop(_MOVE, None)


def _marked(record: logging.LogRecord) -> bool:
    move = os.environ.get(_MOVE, "")
    if move and move not in (text := record.getMessage()):
        record.msg, record.args = f"move {move}: {text}", ()
    return True


def journal_reads(fd: int) -> bool:
    """Whether what is written to ``fd`` goes to systemd's journal."""
    try:
        st = os.fstat(fd)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{st.st_dev}:{st.st_ino}"


class LineFormatter(logging.Formatter):
    """Formats each message as one line, so that a crafted program name cannot forge log lines."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        """Return the escaped message of a record, without its traceback."""
        record.message = escaping.shown(record.message)
        return super().formatMessage(record)


class JournalFormatter(LineFormatter):
    """Formats records for systemd's journal: a severity prefix on each line, and no timestamp."""

    def format(self, record: logging.LogRecord) -> str:
        mark = next((m for least, m in _SEVERITIES if record.levelno >= least), 7)
        return "\n".join(f"<{mark}>{line}" for line in super().format(record).split("\n"))


@record()
class Rates:
    """Counts the recent log lines of each kind. It does no I/O and reads no clock."""

    most: int = MOST
    period: float = PERIOD
    _kinds: dict[object, tuple[float, int]] = field(default_factory=dict)

    def take(self, kind: object, now: float) -> tuple[bool, int]:
        """Count one line of ``kind``; return whether it may be written, and how many were suppressed since the last written one."""
        began, count = self._kinds.get(kind, (now, 0))
        left_out = 0
        if now - began >= self.period:
            left_out, began, count = max(0, count - self.most), now, 0
        self._kinds[kind] = began, count + 1
        return count < self.most, left_out


class RateFilter(logging.Filter):
    """Rate-limits log records by call site.

    Errors and debug records always pass, except that each kind of traceback is logged only once in :data:`TRACEBACKS` seconds.
    """

    def __init__(self, rates: Rates, clock: Callable[[], float]) -> None:
        super().__init__()
        self.rates, self.clock = rates, clock
        self._mistakes = Rates(1, TRACEBACKS)

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to write the record. The first record after suppressed ones says how many there were."""
        if record.exc_info and (e := record.exc_info[1]) is not None:
            where = e.__traceback__
            while where is not None and where.tb_next is not None:
                where = where.tb_next
            place = (where.tb_frame.f_code, where.tb_lineno) if where is not None else None
            passes, left_out = self._mistakes.take((record.pathname, record.lineno, type(e), place), self.clock())
            if left_out:
                record.msg, record.args = f"{record.getMessage()} ({left_out} more times before)", ()
            return passes
        if record.levelno >= logging.ERROR or record.levelno <= logging.DEBUG:
            return True
        passes, left_out = self.rates.take((record.name, record.pathname, record.lineno), self.clock())
        if passes and left_out:
            record.msg, record.args = f"{record.getMessage()} ({left_out} lines like this were left out before)", ()
        return passes
