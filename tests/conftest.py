"""For every test: what this machine can do is printed first; what a run leaves behind on it fails the run."""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import shutil
import signal
import sys
import tempfile
import time
import uuid
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from omdev.setup import clone
from omtools import doctor

from tests.support import outcome, sharing
from tests.support.kernel import forked
from tests.support.leftovers import MARK, Snapshot, leftovers

sys.dont_write_bytecode = False  # whatever the environment says: pytest takes three times as long to compile the tests as to load them
_LOCK = Path("/run/lock/mig-tests") if Path("/run/lock").is_dir() else Path("/tmp/mig-tests.lock")
# how long an example takes is the machine's affair
settings.register_profile("busy machine", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy machine")
_before = pytest.StashKey[Snapshot]()
_lock = pytest.StashKey[int]()
_temporary = pytest.StashKey[str]()
_report = pytest.StashKey[list[str]]()


def own_session() -> None:
    """Be the leader of a session of this pid namespace, where the one that we were started in has none here.

    A container's first command often runs in a session whose leader stayed outside.  CRIU rightly refuses to
    dump a member of such a session, and the guests of these tests are our children.
    """
    if os.getsid(0) == 0 and os.getpgid(0) != os.getpid():  # the leader of a group cannot leave its session
        os.setsid()


def reset_ignored_signals() -> None:
    """A shell's background jobs ignore SIGINT and SIGQUIT, and nohup(1) ignores SIGHUP. The programs that we start would inherit that."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)  # unlike SIG_IGN, a handler does not outlive an exec


def own_temporary_directory(config: pytest.Config) -> None:
    """Keep ``tmp_path`` out of ``/tmp/pytest-of-root``, which every other run makes private when it starts.

    Tests open the directories above their ``tmp_path`` to the ordinary users that run their programs. After a failure the directory stays
    for its logs, until a run two days later.
    """
    if config.option.basetemp is None:
        for old in Path(tempfile.gettempdir()).glob("mig-pytest-*"):
            with contextlib.suppress(FileNotFoundError):  # its run has just ended
                if old.lstat().st_mtime < time.time() - 2 * 86400:
                    shutil.rmtree(old, ignore_errors=True)
        config.option.basetemp = config.stash[_temporary] = tempfile.mkdtemp(prefix="mig-pytest-")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    own_temporary_directory(config)
    gc.set_threshold(20_000)  # at the default of 700, parsing and state exploration spend much of their time in collections
    clone.compile_sources()
    own_session()
    reset_ignored_signals()
    os.environ.pop("PYTHONUNBUFFERED", None)  # else a guest's print is several writes, and a test could read half a line
    os.environ[MARK] = uuid.uuid4().hex  # every process that descends from this run carries it
    config.stash[_report] = []
    config.stash[_lock] = os.open(_LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
    fcntl.flock(config.stash[_lock], fcntl.LOCK_SH)
    config.stash[_before] = Snapshot.take()


def pytest_report_header() -> list[str]:
    return ["this machine:", *(f"  {c.line()}" for c in doctor.diagnose())]


def pytest_collection(session: pytest.Session) -> bool | None:
    return sharing.collect(session)


def pytest_runtestloop(session: pytest.Session) -> bool | None:
    return sharing.run(session)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    outcome.note(item, report)
    return report


def pytest_collectreport(report: pytest.CollectReport) -> None:
    if report.failed:
        sharing.note_failure(report)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        sharing.note_failure(report)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    config = session.config
    forked.stop_server()
    if session.testsfailed and _temporary in config.stash:
        del config.stash[_temporary]
    if config.option.collectonly or exitstatus == pytest.ExitCode.INTERRUPTED:  # then its labs end only now
        return
    try:
        fcntl.flock(config.stash[_lock], fcntl.LOCK_EX | fcntl.LOCK_NB)
        alone = True
    except BlockingIOError:
        alone = False  # another run of the suite is under way on this machine: mounts, cgroups and interfaces may be its own
    certain, perhaps = leftovers(config.stash[_before], alone=alone)
    if alone:
        certain += perhaps
    elif not sharing.heap():  # of runs that share their tests the last one looks
        config.stash[_report] += [f"(perhaps another run's) {x}" for x in perhaps]
    config.stash[_report] += certain
    if certain and session.exitstatus == pytest.ExitCode.OK:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    left = config.stash[_report]
    if left:
        terminalreporter.section("left behind on this machine", red=True)
        for line in left:
            terminalreporter.line(line)


def pytest_unconfigure(config: pytest.Config) -> None:
    os.close(config.stash[_lock])
    if _temporary in config.stash:
        shutil.rmtree(config.stash[_temporary], ignore_errors=True)
