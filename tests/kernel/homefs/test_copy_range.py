"""A guest's copy_file_range(2) is executed at home, with the results that it has there."""

from __future__ import annotations

import pytest

from mig.homefs import protocol as p
from mig.homefs.guest import Guest
from tests.support.kernel.homefs_host import Host, host, served
from tests.support.kernel.request_counts import CountingHome, home
from tests.support.kernel.undo_log import BEFORE, log_directory
from tests.support.kernel.undo_picture import picture

__all__ = ["home", "host", "log_directory"]

SIZE = (5 << 20) + 123
SOURCE = f'open("source", "wb").write(os.urandom({SIZE}))'
COPY = 'source, target = os.open("source", os.O_RDONLY), os.open({!r}, os.O_WRONLY | os.O_CREAT)\n'


def test_one_call_copies_everything_and_no_data_crosses_the_network(home: CountingHome, host: Host) -> None:
    home.run(SOURCE)
    host.run(COPY.format("target") + f"assert os.copy_file_range(source, target, 1 << 40) == os.fstat(target).st_size == {SIZE}")
    requests = home.requests()
    assert (requests[p.COPY_FILE_RANGE], requests[p.READ], requests[p.WRITE]) == (1, 0, 0)
    home.run('assert open("source", "rb").read() == open("target", "rb").read()')


@pytest.mark.thorough
def test_random_ranges_are_copied_as_the_model_says(home: CountingHome, host: Host) -> None:
    """The host has the target's old pages cached.  ``small`` is another file system, so home's kernel declines those copies."""
    host.run("""
        import random
        chance, model = random.Random(1), {}
        for name in ("a", "b", "small/c"):
            model[name] = bytearray(chance.randbytes(50000)); open(name, "wb").write(model[name])
        readers = {name: os.open(name, os.O_RDONLY) for name in model}
        for _ in range(100):
            source, target = chance.sample(sorted(model), 2)
            start, to, length = chance.randrange(60000), chance.randrange(60000), chance.randrange(1, 20000)
            fd, data = os.open(target, chance.choice([os.O_WRONLY, os.O_WRONLY, os.O_RDWR])), model[source][start : start + length]
            assert os.copy_file_range(readers[source], fd, length, start, to) == len(data)
            if data:
                model[target] = model[target].ljust(to, b"\\0"); model[target][to : to + len(data)] = data
            assert os.pread(readers[target], 1 << 20, 0) == model[target]
            os.close(fd)
    """)
    assert home.requests()[p.COPY_FILE_RANGE] > 50


def test_a_full_disk_gives_a_short_count_and_then_the_error(home: CountingHome, host: Host) -> None:
    home.run(SOURCE)
    done = host.run(
        COPY.format("small/target") + "say(os.copy_file_range(source, target, 1 << 30))\n"
        "assert fails(os.copy_file_range, source, target, 1 << 30) == 'ENOSPC'"
    )
    home.run(f'assert 0 < {done} < {SIZE} and open("small/target", "rb").read() == open("source", "rb").read({done})')


def test_a_signal_ends_a_long_copy_with_the_right_count() -> None:
    """The server copies a byte at a time, so only the signal can end this copy."""
    with served("from mig.homefs import copy_range; copy_range.STEP = 1") as slow:
        slow.run('open("source", "wb").truncate(1 << 30)')
        done = slow.host().run(
            COPY.format("target") + "import signal; signal.signal(signal.SIGALRM, lambda *_: None)\n"
            "signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02); done = os.copy_file_range(source, target, 1 << 30)\n"
            "signal.setitimer(signal.ITIMER_REAL, 0); assert os.lseek(target, 0, os.SEEK_CUR) == done; say(done)"
        )
        slow.run(f'assert 0 < os.stat("target").st_size == {done} < 1 << 30')


@pytest.mark.thorough
def test_a_copy_is_a_write_of_the_guests_user(home: CountingHome) -> None:
    """Home's kernel clears set-id bits, which it would not do for root."""
    home.ask("guest", guest=Guest(1000, 1000, frozenset({1000}), frozenset({1000})).to_map())
    home.run(f'{SOURCE}; open("target", "w").close(); os.chown("target", 1000, 1000); os.chmod("target", 0o4755)')
    host = home.host(checked=False)
    host.run("os.setgid(1000); os.setuid(1000)\n" + COPY.format("target") + "os.copy_file_range(source, target, 1 << 30)")
    home.run(f'st = os.stat("target"); assert (st.st_mode & 0o7777, st.st_size) == (0o755, {SIZE})')


def test_a_copy_is_undone(home: CountingHome, host: Host, log_directory: str) -> None:
    home.run(BEFORE)
    home.run(SOURCE)
    before = picture(f"{home.here}/tree")
    assert home.ask("mark", number=1, directory=log_directory) == {"op": "marked"}
    for target in ("tree/old", "tree/new"):
        assert host.run(COPY.format(target) + "say(os.copy_file_range(source, target, 1 << 30, 0, 5000))") == str(SIZE)
        home.run(f'assert open({target!r}, "rb").read()[5000:] == open("source", "rb").read()')
    assert home.requests()[p.WRITE] == 0
    assert home.ask("undo", to=1)["conflicts"] == []
    assert picture(f"{home.here}/tree") == before
