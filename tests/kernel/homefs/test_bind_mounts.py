"""Home shows one directory or file under several paths. Each path keeps its own parent, submounts and mount flags."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.kernel.home_changes import put
from tests.support.kernel.homefs_host import LOGS_WARNINGS, SLOW_ENTRIES
from tests.support.kernel.relayed_host import RelayedGuest

_ATTEMPT = """
def attempt(expression):
    try: return eval(expression)
    except OSError as e: return errno.errorcode[e.errno]
def write(name, text, mode="w"):
    with open(name, mode) as f: f.write(text)
def status(name):
    st = os.stat(name)
    return [st.st_mode, st.st_nlink, st.st_size, st.st_mtime == 5]
"""


class Guest(RelayedGuest):
    def bind(self, source: str, target: str, options: str = "rw") -> None:
        self.home.run(f"assert not os.system('mount --bind --make-private -o {options} {source} {target}')")

    def attempt(self, expression: str, **options: bool) -> object:
        return self.ask(f"attempt({expression!r})", **options)


@pytest.fixture
def guest(tmp_path: Path) -> Iterator[Guest]:
    """A guest whose home has ``disk/a``, and the mount point ``work/b``."""
    with Guest.served(tmp_path, writes_behind=True) as g:
        for name in ("disk/conf", "work/conf", "disk/a/f", "disk/a/sub/below", "work/b/covered"):
            put(g.here / name, name)
        g.do(_ATTEMPT)
        yield g


def test_each_path_has_its_own_parent_and_submounts(guest: Guest) -> None:
    guest.bind("disk/a", "work/b")
    guest.bind("disk", "work/b/sub")
    guest.do("top = os.getcwd(); os.chdir('work/b')")
    assert guest.ask("os.listdir(top + '/disk/a/sub'), sorted(os.listdir('sub'))") == [["below"], ["a", "conf"]]
    assert guest.ask("os.path.samefile('.', top + '/disk/a'), read('../conf'), os.getcwd()[len(top):]") == [True, "work/conf", "/work/b"]
    assert guest.ask("read('sub/a/f')") == "disk/a/f"  # the directory is its own descendant
    guest.do('os.chdir(top)')


@pytest.mark.thorough
@pytest.mark.parametrize("order", [("disk/a", "work/b"), ("work/b", "disk/a")])
@pytest.mark.parametrize("options", ["ro", "rw", "noexec"])
def test_the_flags_of_one_mount_do_not_restrict_the_other(guest: Guest, order: tuple[str, str], options: str) -> None:
    os.chmod(guest.here / "disk/a/f", 0o755)
    guest.bind("disk/a", "work/b", options)
    assert guest.ask(f"[read(d + '/f') for d in {order}]") == ["disk/a/f"] * 2
    assert guest.attempt("os.access('disk/a/f', os.X_OK | os.W_OK)") is True
    for call in ("write('D/new', '')", "os.link('D/f', 'D/link')", "os.rename('D/link', 'D/sub/link')", "write('D/f', 'new')"):
        assert guest.attempt(call.replace("D", "disk/a")) is None, call
    for call in ("os.mkdir('work/b/made')", "os.link('work/b/f', 'work/b/other')"):
        assert guest.attempt(call) == ("EROFS" if options == "ro" else None), call
    assert guest.ask("read('work/b/f')") == "new"


@pytest.mark.thorough
def test_a_known_directory_that_is_mounted_on_itself_becomes_read_only(guest: Guest) -> None:
    assert guest.attempt("os.mkdir('disk/a/sub/one')") is None
    guest.bind("disk/a", "disk/a", "ro")
    assert guest.attempt("os.mkdir('disk/a/sub/two')") == "EROFS"


@pytest.mark.thorough
def test_a_mounted_file_shows_a_write_under_its_real_name(guest: Guest) -> None:
    guest.bind("disk/a/f", "work/conf")
    with open(guest.here / "disk/a/f", "wb", buffering=0) as f:
        for size in range(3):
            assert guest.ask("os.stat('work/conf').st_size") == size
            f.write(b"x")


_CALLS = [
    "write({0}, 'x' * {2})", "write({0}, 'y', 'a')", "os.unlink({0})", "os.mkdir({0})", "os.rmdir({0})", "os.rename({0}, {1})",
    "os.link({0}, {1})", "os.chmod({0}, 0o700 + {2})", "os.utime({0}, (5, 5))",
    *2 * ["read({0})", "status({0})", "sorted(os.listdir(os.path.dirname({0})))", "status(os.path.dirname({0}))"],
]  # fmt: skip


@pytest.mark.thorough
@pytest.mark.parametrize("seed", [0, 1, 18, 27])
def test_changes_through_two_paths_act_like_those_through_one(guest: Guest, seed: int) -> None:
    guest.do("os.mkdir('twin'); os.mkdir('one'); os.mkdir('two')")
    guest.bind("one", "two")
    rng = random.Random(seed)
    names = ["'D/p'", "'D/q'", "'D/r'", "'D/p/x'", "'D/q/x'"]
    calls = [rng.choice(_CALLS).format(*rng.sample(names, 2), rng.randrange(8)) for _ in range(500)]
    mixed = [call.replace("D", rng.choice(("one", "two"))) for call in calls]
    expected = guest.ask(f"[attempt(call.replace('D', 'twin')) for call in {calls}]")
    for at, result in enumerate(guest.ask(f"[attempt(call) for call in {mixed}]")):
        assert result == expected[at], mixed[max(0, at - 8) : at + 1]


@pytest.mark.thorough
def test_a_removal_reaches_the_other_path_before_it_returns(tmp_path: Path) -> None:
    """The host's kernel fails a path through a cached file by itself."""
    with Guest.served(tmp_path, SLOW_ENTRIES.format(seconds=0.05)) as guest:
        for name in ("one", "two"):
            put(guest.here / name / "file", "")
        guest.bind("one", "two")
        assert guest.ask("read('one/file/x'), os.unlink('two/file'), read('one/file/x')") == ["ENOTDIR", None, "ENOENT"]


@pytest.mark.thorough
def test_a_rename_reaches_the_other_path_of_its_target_before_it_returns(tmp_path: Path) -> None:
    """Only the target's directory is known under two paths."""
    with Guest.served(tmp_path, SLOW_ENTRIES.format(seconds=0.05)) as guest:
        for name in ("top/file", "top/one/file", "top/other/file", "two/covered"):
            put(guest.here / name, "")
        os.symlink("..", guest.here / "top/other/link")
        guest.bind("top/one", "two")
        calls = "read('two/file/x'), os.rename('top/other/link', 'top/one/file'), read('two/file/x')"
        assert guest.ask(calls) == ["ENOTDIR", None, "ENOENT"]


@pytest.mark.thorough
def test_a_removal_that_does_not_reach_the_other_path_in_time_causes_a_warning(tmp_path: Path) -> None:
    with Guest.served(tmp_path, SLOW_ENTRIES.format(seconds=3) + LOGS_WARNINGS) as guest:
        for name in ("one", "two"):
            put(guest.here / name / "file", "")
        guest.bind("one", "two")
        guest.do("read('one/file'); os.unlink('two/file')")
        assert "a bind mount also shows in" in guest.home.log.read_text()
