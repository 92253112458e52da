"""The images that we read and edit, proved by real dumps and restores."""

from __future__ import annotations

import os
import signal
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.criu import images
from mig.deputy.restart_syscalls import NR_CLOCK_NANOSLEEP, NR_NANOSLEEP, NR_POLL, Call
from mig.errors import MigError
from mig.kernel import libc, procfs
from mig.migration import image_checks
from tests.support.kernel.criu_guest import Guest, Start, guests
from tests.support.waiting import until


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with guests(tmp_path) as begin:
        yield begin


def interrupted(g: Guest) -> Call:
    """The call in which the frozen guest stands."""
    found = procfs.syscall(g.pid, g.pid)
    assert found is not None
    return Call(g.pid, g.pid, found.nr, found.args)


def in_call(g: Guest, *numbers: int) -> bool:
    found = procfs.syscall(g.pid, g.pid)
    return found is not None and found.nr in numbers


def outcome(g: Guest) -> tuple[int, int, float]:
    """The guest's own report: return value, errno, seconds."""
    until(lambda: len(g.lines()) == 2 and g.lines()[1].count(" ") == 2, "the guest's report")
    ret, err, seconds = g.lines()[1].split()
    return int(ret), int(err), float(seconds)


SLEEPS = (NR_NANOSLEEP, NR_CLOCK_NANOSLEEP)


def restored_in_its_sleep(g: Guest) -> None:
    until(lambda: in_call(g, *SLEEPS), "the sleep")
    time.sleep(0.2)  # of it
    g.group.freeze()
    call = interrupted(g)
    g.dump()
    g.end()
    assert images.restart_interrupted(g.images, [call]) == [g.pid]
    g.restore()


def test_an_interrupted_sleep_goes_on(start: Start) -> None:
    g = start("nanosleep")
    restored_in_its_sleep(g)
    ret, err, seconds = outcome(g)
    assert (ret, err) == (0, 0) and seconds >= 3.0


def test_it_sleeps_for_what_remained(start: Start) -> None:
    g = start("sleeps long")
    restored_in_its_sleep(g)
    until(lambda: in_call(g, *SLEEPS), "the sleep")
    call = procfs.syscall(g.pid, g.pid)
    assert call is not None
    seconds, nanoseconds = struct.unpack("qq", libc.process_vm_readv(g.pid, call.args[0 if call.nr == NR_NANOSLEEP else 2], 16))
    assert 0 < seconds + nanoseconds / 1e9 <= 999.8


def test_an_interrupted_poll_goes_on(start: Start) -> None:
    g = start("poll")
    until(lambda: in_call(g, NR_POLL), "poll")
    g.group.freeze()
    call = interrupted(g)
    g.dump()
    g.end()
    assert images.restart_interrupted(g.images, [call]) == [g.pid]
    g.restore()
    ret, err, seconds = outcome(g)
    assert (ret, err) == (0, 0)  # timed out
    assert seconds >= 3.0


def test_without_mending_the_call_fails(start: Start) -> None:
    """Why mend_interrupted exists: should this fail one day, CRIU has learnt it."""
    g = start("poll")
    until(lambda: in_call(g, NR_POLL), "poll")
    g.dump()
    g.end()
    g.restore()
    assert outcome(g)[:2] == (-1, 4)


def test_a_thread_in_another_call_is_left_alone(start: Start) -> None:
    g = start("count")
    g.dump()
    core = g.images / f"core-{g.pid}.img"
    before = core.read_bytes()
    assert images.restart_interrupted(g.images, [Call(g.pid, g.pid, 0, ()), Call(999999, 999999, NR_POLL, ())]) == []
    assert core.read_bytes() == before


def test_pending_signals_are_found_in_both_queues(start: Start) -> None:
    g = start("pending")
    g.dump()
    assert sorted(sig for sig, _ in images.pending_signals(g.images, g.pid)) == [signal.SIGUSR1, signal.SIGUSR2]


def test_locks_are_read_and_written(start: Start) -> None:
    g = start("lock")
    g.dump()
    (lock,) = images.locks(g.images)
    assert (lock.flag, lock.type, lock.pid) == (images.FL_FLOCK, 0, g.pid)
    assert os.path.samefile(f"/proc/{g.pid}/fd/{lock.fd}", f"/proc/{g.pid}/exe")
    original = (g.images / "filelocks.img").read_bytes()
    images.write_locks(g.images, [lock])
    assert (g.images / "filelocks.img").read_bytes() == original
    images.write_locks(g.images, [])
    assert images.locks(g.images) == []
    images.write_locks(g.images, [lock])
    g.end()
    g.restore()
    locked = [line.split() for line in Path("/proc/locks").read_text().splitlines()]
    assert [f for f in locked if f[1] == "FLOCK" and f[4] == str(g.pid)]


def in_wait(start: Start, tmp_path: Path) -> Guest:
    """A guest with a connection that waits to be accepted, dumped and ended."""
    g = start("waiting", cwd=tmp_path)
    until(lambda: procfs.state(g.pid) == "T", "its stop")
    g.dump()
    g.end()
    return g


def test_a_connection_that_waits_to_be_accepted_is_restored(start: Start, tmp_path: Path) -> None:
    g = in_wait(start, tmp_path)
    assert images.carry_files(g.images) == [str(tmp_path / "waiting.sock")]
    assert images.carry_files(g.images) == [str(tmp_path / "waiting.sock")], "in order already"
    g.restore()
    os.kill(g.pid, signal.SIGCONT)
    assert outcome(g)[:2] == (4, 0)


def test_without_an_order_it_is_not(start: Start, tmp_path: Path) -> None:
    """Why carry_files exists: should this fail one day, CRIU has learnt it."""
    g = in_wait(start, tmp_path)
    with pytest.raises(MigError) as e:
        g.restore()
    assert "unresolved" in e.value.reasons[0]


def test_no_locks_no_image(tmp_path: Path) -> None:
    assert images.locks(tmp_path) == []


def test_open_files_are_listed_with_their_positions(start: Start) -> None:
    g = start("count")
    g.dump()
    (out,) = [f for f in images.list_files(g.images) if f.name == str(g.out)]
    assert out.pos == out.size == g.out.stat().st_size


def test_a_damaged_image_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "filelocks.img").write_bytes(bytes(8) + struct.pack("<I", 100) + b"short")
    with pytest.raises(ValueError, match=r"filelocks\.img"):
        images.locks(tmp_path)


@pytest.mark.parametrize(("component", "name"), [(17, "Intel AMX"), (18, "Intel AMX"), (19, "Intel APX"), (62, "unknown registers")])
def test_a_dump_fails_if_a_thread_uses_registers_that_criu_omits(start: Start, component: int, name: str) -> None:
    """Few CPUs have those, so the test sets the bit that XSAVE would."""
    g = start("count")
    g.group.freeze()
    g.dump()
    cores = images.carry_cores(g.images)
    image_checks.check(str(g.images), cores, {}, ())
    xsave = cores[g.pid].thread_info.fpregs.xsave
    assert xsave.xstate_bv & 2, "every program uses SSE"
    xsave.xstate_bv |= 1 << component
    with pytest.raises(MigError) as failure:
        image_checks.check(str(g.images), cores, {}, ())
    (reason,) = failure.value.reasons
    assert f"thread {g.pid} uses" in reason and name in reason
