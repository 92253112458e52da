"""What a user gets to read of CRIU's log."""

from __future__ import annotations

import errno

import pytest

from mig.criu.log import CriuError, first_error
from mig.errors import MigError
from mig.migration.machine import Outcome
from mig.migration.runner import Result, as_error
from mig.os_errors import explain_exception

LOG = """\
(00.000071) Version: 4.2.1 (gitid 0)
(00.003312) Error (criu/util.c:1534): Can't set RLIMIT_NOFILE for self: Operation not permitted
(00.011010) Warn  (criu/kerndat.c:1153): Can't keep kdat cache on non-tempfs
(00.024516) Error (criu/sk-inet.c:191): inet: Connected TCP socket, consider using --tcp-established option.
(00.024600) Error (criu/cr-dump.c:1780): Dump files (pid: 31337) failed with -1
(00.025100) Error (criu/cr-dump.c:2204): Dumping FAILED.
"""


def test_the_first_line_that_matters_is_quoted() -> None:
    assert first_error(LOG) == "Error (criu/sk-inet.c:191): inet: Connected TCP socket, consider using --tcp-established option."


def test_a_line_of_a_restored_task_counts_too() -> None:
    assert first_error("(00.1)  4242: Error (criu/files-reg.c:2104): Can't open file x on restore: No such file") != ""
    assert first_error("pie: 4242: Error (criu/pie/restorer.c:11): oops").endswith("oops")


def test_no_error_no_quote() -> None:
    assert first_error("") == first_error("(00.1) Warn  (criu/x.c:1): hm\n") == ""


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("Error (criu/files-reg.c:1): File /var/log/x has bad size 12 (expect 10)", "changed"),
        ("Error (criu/files-reg.c:1): Can't dump ghost file /tmp/x of 99999999 size, increase limit", "64 MiB"),
        ("Error (criu/files-reg.c:1): Can't lookup mount=27 for fd=1 path=/x", "another mount namespace"),
        ("Error (criu/cr-restore.c:1): Can't fork for 4242: File exists", "pid of the process is taken"),
        ("Error (criu/cr-dump.c:1): A session leader of 4(4) is outside of its pid namespace", "session"),
        ("Error (criu/files-ext.c:1): Can't dump file 3 of that type [20666] (chr 10:200)", "device"),
        ("Error (criu/cr-dump.c:1): Can't get rlimit 7: Operation not permitted", "CAP_SYS_RESOURCE"),
        ("Error (criu/seize.c:1): SEIZE 4242: can't interrupt task: Operation not permitted", "debugger"),
        ("Error (criu/files-reg.c:1426): Can't stat path: Permission denied", "root_squash"),
        ("Error (criu/files-reg.c:1): Can't open file home/a on restore: Permission denied", "root_squash"),
        ("Error (criu/files-reg.c:1): Can't open file home/a on restore: Too many open files", "too many files"),
        ("Error (criu/pipes.c:416): OOM storing pipe", "1024 pipes"),
        ("Error (criu/new.c:1): Unheard of", "cannot be saved"),
    ],
)
def test_the_cause_is_told_with_a_remedy_and_criu_is_quoted_behind(line: str, says: str) -> None:
    e = CriuError.of(line, "dump")
    assert says in e.message and "Error (" not in e.message
    assert e.reasons == [f"CRIU: {line}"] and e.hint


def test_what_is_meant_arrives_at_the_user() -> None:
    """Whatever a step raises, the message is a sentence that says where the process is, and the exception's words stand behind it."""
    for cause, says, detail in (
        (CriuError.of(first_error(LOG), "dump"), "network connection", first_error(LOG)),
        (ProcessLookupError(3, "no process 1201"), "one of its processes exited at that moment", "no process 1201"),
        (OSError(errno.ENOSPC, "No space left on device"), "is full", "No space left on device"),
        (KeyError("pages"), "unexpected error", "KeyError: 'pages'"),
        (EOFError(), "connection to the other node ended", ""),
    ):
        result = Result(Outcome.ROLLED_BACK, explain_exception(cause).message, cause)
        e = MigError.from_wire(as_error(result, "job (7) could not be moved to n2", "n1").to_wire())
        assert e.message.startswith("job (7) could not be moved to n2: ") and e.message.endswith("; still running on n1")
        assert says in e.message and detail in " ".join(e.reasons) and e.hint
        assert type(cause).__name__ not in e.message and (not detail or detail not in e.message)
