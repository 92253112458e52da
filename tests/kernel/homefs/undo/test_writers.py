"""An undo never destroys another's write, whatever the timestamps say.  ramfs has those of every file system before Linux 6.13."""

from __future__ import annotations

import contextlib
import mmap
import os
import resource
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.rollback.doubts import Copies, Doubt
from mig.homefs.undo.rollback.restore import undo
from mig.homefs.undo.rollback.rights import ROOT, User
from mig.homefs.undo.rollback.steps import Rollback
from mig.kernel import libc
from tests.support.kernel.homefs_host import Home, home
from tests.support.kernel.squashed import private_mounts
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.undo_scene import OLD, Scene, write_to
from tests.support.waiting import until

__all__ = ["home", "log_directory"]


@contextlib.contextmanager
def _mapped(path: Path) -> Iterator[mmap.mmap]:
    """Its first page is dirty already: no later write to it changes a timestamp."""
    with path.open("r+b") as f, mmap.mmap(f.fileno(), 0) as m:
        m[0] = m[0]
        yield m


@pytest.fixture
def s(log_directory: str) -> Iterator[Scene]:
    with tempfile.TemporaryDirectory(prefix="mig-undo-files-") as here, private_mounts():
        libc.mount("ramfs", here, "ramfs", 0, "mode=755")
        os.mkdir(f"{here}/small")
        served = Home(here=here)
        try:
            yield Scene(served, log_directory)
        finally:
            served.end()


OTHERS: dict[str, Callable[[Path], object]] = {
    "appends": lambda f: write_to(f, b"other"),
    "overwrites": lambda f: write_to(f, b"other", 100),
    "overwrites, and links": lambda f: (write_to(f, b"other", 100), os.link(f, f"{f}.backup")),  # type: ignore[func-returns-value]
}


@pytest.mark.parametrize("then", ["nothing", "the job overwrites it", "a mark and the job"])
@pytest.mark.parametrize("other", OTHERS)
def test_a_write_in_the_same_tick(s: Scene, other: str, then: str) -> None:
    s.write(b"job", 98)
    OTHERS[other](s.f)
    if then == "a mark and the job":
        s.mark(2)
    if then != "nothing":
        s.write(b"j" * 60_000, 0)
    s.refuses()


@pytest.mark.parametrize("name", ["f", "new"])
def test_a_write_through_a_mapping(s: Scene, name: str) -> None:
    s.write(b"job" * 9, 0, name)
    with _mapped(s.f.with_name(name)) as m:
        s.write(b"job", 5, name)
        m[20:25] = b"other"
    s.refuses(name)


def test_a_write_by_another_guest(s: Scene) -> None:
    other = Home(here=s.home.here)
    try:
        host = other.host()
        s.write(b"job", 0)
        write_to(f"/proc/{host.pid}/root{host.here}/f", b"other", 10)
    finally:
        other.end()
    s.refuses()


@pytest.mark.parametrize("written", [True, False])
def test_a_write_to_what_the_job_has_deleted(home: Home, log_directory: str, written: bool) -> None:
    s = Scene(home, log_directory)
    if written:
        s.write(b"job")
    with s.f.open("ab", buffering=0) as f:
        os.unlink(f"{s.job}/f")
        f.write(b"other")
    assert s.undo() == [f"{s.f}: somebody else has changed it"] * written
    assert written or s.f.read_bytes() == OLD + b"other"


def test_writes_that_the_undo_does_not_touch_stay(s: Scene) -> None:
    """Before the job's first; and none at all, by who opens it for writing."""
    s.f.with_name("lock").touch()
    write_to(s.f, b"other", 100)
    s.write(b"job", 98)
    s.f.open("r+b").close()
    for top in (s.job, s.home.here):
        Path(top, "lock").write_bytes(b"")
    assert s.undo() == []
    assert s.f.read_bytes() == OLD[:100] + b"other" + OLD[105:]


def test_a_chmod_between_the_jobs_writes(s: Scene) -> None:
    with open(f"{s.job}/f", "ab", buffering=0) as f:
        f.write(b"job")
        s.f.chmod(0o600)
        f.write(b"job")
    assert s.undo() == [] and s.f.read_bytes() == OLD and s.f.stat().st_mode & 0o777 == 0o600


def test_a_write_while_files_are_put_back(s: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    s.write(b"job")
    s.kill()
    run = Rollback.run

    def overtaken(*args: Any, **kw: Any) -> None:
        write_to(s.f, b"other")
        run(*args, **kw)

    monkeypatch.setattr(Rollback, "run", overtaken)
    for _ in range(2):
        [why] = undo(s.log, 1).conflicts
        assert why.startswith(f"{s.f}: somebody else has changed it during") and s.f.read_bytes() == OLD + b"jobother"


@pytest.mark.parametrize("other", OTHERS)
def test_a_write_just_before_a_power_failure(s: Scene, other: str) -> None:
    s.write(b"job", 98)
    OTHERS[other](s.f)
    s.refuses(power=True)


@pytest.mark.parametrize("who", ["job", "other"])
def test_a_chmod_just_before_a_power_failure(s: Scene, who: str) -> None:
    before = s.f.stat().st_mode
    s.write(b"job", 98)
    os.chmod(s.f if who == "other" else f"{s.job}/f", 0o600)
    assert s.undo(power=True) == [] and s.f.read_bytes() == OLD
    assert s.f.stat().st_mode == (0o100600 if who == "other" else before)


def test_a_write_before_a_power_failure_with_two_marks(s: Scene) -> None:
    s.write(b"job", 98)
    s.mark(2)
    s.write(b"job", 98)
    write_to(s.f, b"other", 100)
    s.refuses(power=True)


@pytest.mark.parametrize("how", ["writes", "maps"])
def test_who_had_the_file_open_before_a_power_failure(s: Scene, how: str) -> None:
    with _mapped(s.f) if how == "maps" else s.f.open("r+b", buffering=0) as f:
        s.write(b"job", 98)
        f.write(b"other")
        until(lambda: any(r.Seen.at(Path(s.log, "1/seen").read_bytes(), slot).shared for slot in (1, 2)), "it is noted")
    s.refuses(power=True)


def test_a_write_whose_event_is_lost_counts_too(s: Scene) -> None:
    with s.f.open("r+b", buffering=0) as f:
        s.write(b"job", 98)
        limits = resource.prlimit(s.home.pid, resource.RLIMIT_NOFILE)
        free = min(set(range(1000)) - set(map(int, os.listdir(f"/proc/{s.home.pid}/fd"))))
        resource.prlimit(s.home.pid, resource.RLIMIT_NOFILE, (free, limits[1]))  # fanotify drops an event for which it has no descriptor
        f.write(b"other")
        with contextlib.suppress(PermissionError):  # a dropped open is denied, and later ones must not hang
            s.f.read_bytes()
        until(lambda: any(r.Seen.at(Path(s.log, "1/seen").read_bytes(), slot).shared for slot in (1, 2)), "it is noted")
        resource.prlimit(s.home.pid, resource.RLIMIT_NOFILE, limits)
    s.refuses(power=True)


def test_readers_do_not_keep_a_job_from_going_on_after_a_power_failure(s: Scene) -> None:
    s.write(b"job", 98)
    s.f.read_bytes()
    s.write(b"job")
    assert s.undo(power=True) == [] and s.f.read_bytes() == OLD


def doubts_after_power_failure(s: Scene) -> list[str]:
    s.kill()
    doubts: list[Doubt] = []
    assert repair(s.log, 1, time.time_ns() + r.COARSE_NS, doubts=doubts) == []
    return Copies(1, ROOT).warnings(doubts)


def test_a_write_whose_timestamp_has_not_reached_the_disk_is_a_doubt(s: Scene) -> None:
    with _mapped(s.f) as pages:
        s.write(b"job", 98)
        s.kill()
        pages[100:105] = b"other"
    with open(f"{s.log}/1/seen", "r+b") as seen:  # as if the slots had been synced a minute later, but before anybody saw the mapping
        os.pwrite(seen.fileno(), r.SETTLED.pack(later := time.time_ns() + 60 * 10**9, 0), r.SETTLED_AT)
        for slot in (1, 2):
            os.pwrite(seen.fileno(), b"\0", slot * r.SLOT_SIZE + r.SHARED_AT)
    doubts: list[Doubt] = []
    assert repair(s.log, 1, later, doubts=doubts) == [] and len(doubts) == 1


def test_a_doubtful_file_that_its_user_cannot_copy_is_a_reason_to_refuse(tmp_path: Path) -> None:
    (secret := tmp_path / "secret").touch(0o600)
    (reason,) = Copies(1, User(1000, 1000)).make([Doubt(bytes(secret), secret.stat(), is_write=True)])
    assert reason.startswith(f"{secret}: another process may have written") and "--force" in reason


@pytest.mark.parametrize("other", [True, False])
def test_a_write_too_late_to_be_recorded_is_a_doubt(home: Home, log_directory: str, other: bool) -> None:
    s = Scene(home, log_directory)
    with (s.f if other else s.f.with_name("unrelated")).open("ab", buffering=0) as f:
        s.write(b"job", 98)
        s.kill()
        f.write(b"other")
    assert [f"wrote to {s.f} just before" in doubt for doubt in doubts_after_power_failure(s)] == [True] * other


@pytest.mark.parametrize("other", [True, False])
def test_a_chmod_after_the_jobs_own_is_a_doubt(s: Scene, other: bool) -> None:
    os.chmod(f"{s.job}/f", 0o640)
    if other:
        s.f.chmod(0o600)
    assert [f"mode or owner of {s.f} just before" in doubt for doubt in doubts_after_power_failure(s)] == [True] * other
