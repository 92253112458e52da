"""Home invalidates every entry and attribute that a host has cached, however the host got it and whenever home changes the file."""

from __future__ import annotations

import contextlib
import mmap
import os
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mig.homefs.node import CacheTimeouts
from tests.support.kernel.homefs_host import SLOW_ENTRIES
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.weak_disk import own_ext4
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("relay_build")]

_CHANGES_ONCE = """
import os
from mig.homefs.nodes import NodeTable
def changing(self, *arguments, inner=NodeTable.{method}, **options):
    if os.path.exists(armed := os.path.join(self.test_directory, "armed")) and ({condition}):
        os.unlink(armed)
        d = self.test_directory
        {change}
        self._changes.catch_up()
    return inner(self, *arguments, **options)
def lookup(self, parent, name, inner=NodeTable.lookup, **options):
    if name == b"it.h": self.test_directory = f"/proc/self/fd/{{self.get(parent).fd}}"
    return inner(self, parent, name, **options)
NodeTable.{method}, NodeTable.lookup, NodeTable.test_directory = changing, lookup, "/nonexistent"
"""
"""A change to the server: if ``armed`` lies beside ``it.h``, home changes that directory ``d`` and reads the events before a call."""
_LATE_ATTRIBUTES = """
from mig.homefs.node import CacheTimeouts
CacheTimeouts.of_attributes = lambda self, node: 0.0
"""
"""A change with which attributes expire at home before they do on the host, as they do by the time that the reply takes."""
_FEW_DESCRIPTORS = """
from mig.homefs.nodes import NodeTable
NodeTable._max_open = property(lambda self: 32, lambda self, value: None)
"""
"""A change with which the server closes descriptors early, as it does when a guest knows more files than RLIMIT_NOFILE allows."""
_NO_INOTIFY = """
from mig.kernel import inotify
def exhausted(*arguments): raise OSError(28, "a limit in /proc/sys/fs/inotify is reached")
inotify.Watcher.{method} = exhausted
"""
_OVERLAPS = """
import os
from mig.homefs.coherence.invalidate import stale_file
def dispatch(self, message, *rest, inner=Channel._dispatch):
    nodes = self._home.operations.nodes
    for node in [n for n in list(nodes.by_id.values()) if n.name == b"file" and message[4] in (protocol.LOOKUP, protocol.GETATTR)]:
        if os.access("armed", os.F_OK, dir_fd=nodes.get(node.parent).fd):
            self._home.send_invalidations([stale_file(node.id, attributes_only=True)])
    inner(self, message, *rest)
Channel._dispatch = dispatch
"""
"""A change with which, if ``armed`` lies beside ``file``, an invalidation of that overlaps each LOOKUP and GETATTR."""


def _make(guest: RelayedGuest, *names: str) -> None:
    for name in names:
        (path := guest.here / name).parent.mkdir(exist_ok=True)
        path.write_text(name)
        for made in (path, path.parent):
            os.chown(made, 1000, 1000)


def test_a_name_that_the_guest_renamed_into_a_busy_directory_is_invalidated(tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path) as guest:
        _make(guest, "busy/gone.h", "quiet/it.h")
        guest.ask("read('busy/gone.h')")
        (guest.here / "busy/gone.h").unlink()
        guest.ask("os.rename('quiet/it.h', 'busy/it.h')")
        (guest.here / "busy/it.h").rename(guest.here / "busy/kept")
        guest.ask("open('busy/it.h', 'w').close()")
        assert {f.name: f.read_text() for f in (guest.here / "busy").iterdir()} == {"it.h": "", "kept": "quiet/it.h"}


def test_a_name_that_home_takes_before_the_guests_rename_returns_is_invalidated(tmp_path: Path) -> None:
    change = _CHANGES_ONCE.format(method="renamed", condition="True", change="os.rename(d + '/new', d + '/kept')")
    with RelayedGuest.served(tmp_path, change) as guest:
        _make(guest, "d/it.h", "d/armed")
        guest.ask("os.rename('d/it.h', 'd/new')")
        guest.ask("open('d/new', 'w').close()")
        assert {f.name: f.read_text() for f in (guest.here / "d").iterdir()} == {"new": "", "kept": "d/it.h"}


def test_a_name_that_home_replaces_during_its_listing_is_not_cached(tmp_path: Path) -> None:
    change = _CHANGES_ONCE.format(method="_record", condition="arguments[2] == b'old'", change="os.rename(d + '/../new', d + '/old')")
    with RelayedGuest.served(tmp_path, change) as guest:
        _make(guest, "d/it.h", "d/old", "new", "d/armed")
        guest.ask("read('d/it.h'), os.listdir('d')")
        assert not (guest.here / "new").exists() and guest.ask("read('d/old')") == "new"


def test_a_name_that_home_replaces_during_its_lookup_is_not_cached(tmp_path: Path) -> None:
    change = _CHANGES_ONCE.format(method="adopt", condition="True", change="os.rename(d + '/other', d + '/it.h')")
    with RelayedGuest.served(tmp_path, change) as guest:
        _make(guest, "d/it.h", "d/other", "d/armed")
        guest.ask("os.close(os.open('d/it.h', os.O_PATH))")
        assert guest.ask("read('d/it.h')") == "d/other"


@pytest.mark.parametrize("opcode", ["LOOKUP", "GETATTR"])
def test_attributes_that_home_changes_during_a_request_are_not_cached(tmp_path: Path, opcode: str) -> None:
    change = _CHANGES_ONCE.format(method="_watch_links", condition="arguments[1].st_size == 6", change="os.truncate(d + '/it.h', 1)")
    with RelayedGuest.served(tmp_path, change) as guest:
        _make(guest, "d/it.h")
        if opcode == "GETATTR":
            guest.ask("os.stat('d/it.h').st_size")
            os.utime(guest.here / "d/it.h", (1, 1))
        _make(guest, "d/armed")
        guest.ask("os.stat('d/it.h').st_size")
        assert guest.ask("os.stat('d/it.h').st_size") == 1


def test_attributes_that_have_expired_only_at_home_are_invalidated(tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, _LATE_ATTRIBUTES) as guest:
        _make(guest, "d/it.h")
        assert guest.ask("os.stat('d/it.h').st_size") == 6
        os.truncate(guest.here / "d/it.h", 1)
        assert guest.ask("os.stat('d/it.h').st_size") == 1


def test_a_flag_file_is_found_only_after_earlier_entries_are_invalidated(tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, SLOW_ENTRIES.format(seconds=0.5)) as guest:
        _make(guest, "d/it.h")
        guest.ask("read('d/it.h')")
        (guest.here / "d").rename(guest.here / "kept")
        _make(guest, "d/it.h", "flag")
        guest.ask("os.stat('flag').st_size, os.unlink('d/it.h')", barrier=False)
        assert (os.listdir(guest.here / "d"), os.listdir(guest.here / "kept")) == ([], ["it.h"])


@pytest.mark.parametrize("change", ["truncate", "replace", "forbid", "move"])
def test_a_directory_whose_descriptor_the_server_has_closed_is_invalidated(tmp_path: Path, change: str) -> None:
    with RelayedGuest.served(tmp_path, _FEW_DESCRIPTORS) as guest:
        _make(guest, "d/it.h", "d/other", *(f"many/{i}" for i in range(60)))
        guest.do("def size(): return os.stat('d/it.h').st_size if os.path.exists('d/it.h') else None")
        assert guest.ask("[size(), *(os.stat(f'many/{i}').st_size for i in range(60))]")[0] == 6
        it = guest.here / "d/it.h"
        if change == "truncate":
            os.truncate(it, 7)
        elif change == "replace":
            it.with_name("other").rename(it)
        elif change == "forbid":
            it.parent.chmod(0)
        else:
            it.parent.rename(guest.here / "moved")
            os.truncate(guest.here / "moved/it.h", 7)
        assert guest.ask("size()") == (7 if change in ("truncate", "replace") else None)


@pytest.mark.parametrize("cause", ["unreadable", "add", "__init__"])
def test_nothing_is_stale_in_a_directory_that_inotify_refuses(tmp_path: Path, cause: str) -> None:
    with RelayedGuest.served(tmp_path, "" if cause == "unreadable" else _NO_INOTIFY.format(method=cause)) as guest:
        _make(guest, "d/it.h", "d/other")
        (guest.here / "d").chmod(0o311)
        assert guest.ask("os.stat('d/it.h').st_size") == 6
        os.truncate(guest.here / "d/it.h", 1)
        assert guest.ask("os.stat('d/it.h').st_size") == 1
        (guest.here / "d/other").rename(guest.here / "d/it.h")
        assert guest.ask("read('d/it.h')") == "d/other"
        os.utime(guest.here / "d", (1, 1))
        assert guest.ask("os.stat('d').st_mtime") == 1


@pytest.mark.parametrize("is_open", [False, True])
def test_a_size_that_the_host_has_discarded_twice_is_still_raised(tmp_path: Path, is_open: bool) -> None:
    with RelayedGuest.served(tmp_path, _OVERLAPS) as guest:
        _make(guest, "d/file")
        guest.ask("(fd := os.open('d/file', os.O_RDONLY))" if is_open else "os.stat('d/file').st_size")
        with (guest.here / "d/file").open("a") as f:
            f.write(" has grown")
        _make(guest, "d/armed")
        assert guest.ask("fails(os.mkdir, 'd/file')") == "EEXIST"  # always sends a LOOKUP
        opened = "fd" if is_open else "os.open('d/file', os.O_RDONLY)"
        assert guest.ask(f"os.read({opened}, 99).decode()") == "d/file has grown"


@pytest.mark.parametrize("change", ["write", "chmod", "write and unlink"])
def test_a_change_through_a_new_link_in_an_unknown_directory_is_seen(tmp_path: Path, change: str) -> None:
    with RelayedGuest.served(tmp_path) as guest:
        _make(guest, "d/it.h")
        (guest.here / "d/unknown").mkdir()
        assert guest.ask("os.stat('d/it.h').st_nlink") == 1
        os.link(guest.here / "d/it.h", link := guest.here / "d/unknown/link")
        link.chmod(0o600) if change == "chmod" else link.write_text("longer than before")
        if "unlink" in change:
            link.unlink()
        assert guest.ask("list(os.stat('d/it.h'))")[3:7] == list((at_home := (guest.here / "d/it.h").stat())[3:7])
        assert guest.ask("os.stat('d/it.h').st_mode") == at_home.st_mode


def test_a_change_through_a_mapping_is_seen_once_that_is_gone(tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path) as guest:
        _make(guest, "d/it.h")
        os.utime(guest.here / "d/it.h", (1, 1))
        with (guest.here / "d/it.h").open("r+b") as f, mmap.mmap(f.fileno(), 0) as mapping:
            assert guest.ask("os.stat('d/it.h').st_mtime") == 1
            mapping[:1] = b"x"
        assert guest.ask("os.stat('d/it.h').st_mtime") > 1


_STATX = """
def statx(name, mask, at, form):
    assert not ctypes.CDLL(None).statx(-100, name, 0, mask, buffer := ctypes.create_string_buffer(256))
    return struct.unpack_from(form, buffer, at)[0]
def mode(name): return statx(name, 0x2, 28, "H") & 0o777
def size(name): return statx(name, 0x200, 40, "Q")
"""


@pytest.mark.parametrize(
    "own",
    [
        "os.write(os.open('d/it.h', os.O_WRONLY), b'x')",
        "fails(os.chown, 'd/it.h', 0, 0)",
        "os.rename('d/it.h', 'd/x'), os.rename('d/x', 'd/it.h')",
    ],
)
def test_attributes_that_the_guests_own_request_leaves_cached_are_invalidated(tmp_path: Path, own: str) -> None:
    """The kernel drops only those that the request changes, and statx(2) may ask for just the others, as stat(1) does."""
    with RelayedGuest.served(tmp_path) as guest:
        _make(guest, "d/it.h")
        guest.do(f"{_STATX}\nos.stat('d/it.h'); {own}")
        (guest.here / "d/it.h").chmod(0o601)
        assert guest.ask("mode(b'd/it.h')") == 0o601
        guest.do(own)
        os.truncate(guest.here / "d/it.h", 99)
        assert guest.ask("size(b'd/it.h')") == 99


def test_a_directory_is_invalidated_after_the_guest_has_failed_to_create_in_it(tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path) as guest:
        (guest.here / "d").mkdir()
        guest.ask("os.stat('d').st_size, fails(open, 'd/new', 'w')")
        os.utime(guest.here / "d", (1, 1))
        assert guest.ask("os.stat('d').st_mtime") == 1


def test_watches_of_files_are_limited_and_end_when_unused(tmp_path: Path) -> None:
    change = "from mig.homefs.coherence import file_watches; file_watches.MAX_PLAIN, file_watches.UNUSED_S = 8, 1"
    with RelayedGuest.served(tmp_path, change) as guest:
        _make(guest, *(f"d/{i}.h" for i in range(30)))
        (guest.here / "d/unknown").mkdir()

        def watched() -> int:
            infos = "".join(info.read_text() for info in _inotify_infos(guest.home.pid))
            return sum(f" ino:{(guest.here / f'd/{i}.h').stat().st_ino:x} " in infos for i in range(30))

        assert guest.ask("[os.stat(f'd/{i}.h').st_nlink for i in range(30)]") == [1] * 30 and watched() <= 8
        for i in range(30):
            os.link(guest.here / f"d/{i}.h", guest.here / f"d/unknown/{i}")
        assert guest.ask("[os.stat(f'd/{i}.h').st_nlink for i in range(30)]") == [2] * 30
        until(lambda: not watched())


def _inotify_infos(pid: int) -> list[Path]:
    found = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            found += [Path(f"/proc/{pid}/fdinfo/{link.name}")] * (os.readlink(link) == "anon_inode:inotify")
    return found


_FLOOD = """
import os
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.kernel import syscalls
def invalidations(self, mounts, events, inner=DirectoryWatcher._invalidations):
    with syscalls.as_root():
        if os.path.exists({link!r}): os.utime({link!r})
    return inner(self, mounts, events)
DirectoryWatcher._invalidations = invalidations
"""
"""A change with which the target of ``link`` changes again whenever the server has read its events, as that of a fast writer does."""


def test_a_writer_at_home_that_outpaces_the_server_does_not_stall_the_guest(tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, _FLOOD.format(link=str(link := tmp_path / "link")), writes_behind=True) as guest:
        assert guest.ask("read('result')") == "ENOENT"
        link.symlink_to(f"{guest.home.here}/busy")
        with ThreadPoolExecutor(1) as thread:
            try:
                (guest.here / "busy").touch()
                (guest.here / "result").write_text("done")
                assert thread.submit(guest.ask, "os.mkdir('d') or read('result')").result(PATIENCE) == "done"
            finally:
                link.unlink()


@pytest.fixture
def own_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Temporary directories are made on it, so that other tests neither take nor free their inode numbers."""
    with tempfile.TemporaryDirectory(prefix="mig-disk-") as above, own_ext4(tmp_path / "image", disk := Path(above, "disk")):
        os.chmod(above, 0o755)
        monkeypatch.setattr(tempfile, "tempdir", str(disk))
        yield disk


def test_a_file_that_gets_the_inode_number_of_a_node_without_a_descriptor_is_another_file(tmp_path: Path, own_disk: Path) -> None:
    with RelayedGuest.served(tmp_path, _FEW_DESCRIPTORS) as guest:
        assert guest.here.stat().st_dev == own_disk.stat().st_dev
        _make(guest, *(fillers := [f"fill/{n}" for n in range(64)]))
        for n in range(40):
            (guest.here / f"old{n}").symlink_to("old")
        numbers = guest.ask("[os.readlink(f'old{n}') and os.lstat(f'old{n}').st_ino for n in range(40)]")
        guest.ask(f"[os.stat(name) for name in {fillers}]")
        time.sleep(CacheTimeouts().stable_s + 1)  # an expired entry is not invalidated
        for n in range(40):
            (guest.here / f"old{n}").unlink()
            (guest.here / f"new{n}").symlink_to("new") if n % 2 else (guest.here / f"new{n}").write_text("one")
        assert {path.lstat().st_ino for path in guest.here.glob("new*")} & set(numbers), "the file system reuses numbers"
        assert set(guest.ask("[os.readlink(f'new{n}') for n in range(1, 40, 2)]")) == {"new"}
        guest.do("fds = [os.open(f'new{n}', os.O_RDONLY) for n in range(0, 40, 2)]; [os.read(fd, 9) for fd in fds]")
        with contextlib.ExitStack() as stack:
            for n in range(0, 40, 2):
                stack.enter_context(mmap.mmap(stack.enter_context((guest.here / f"new{n}").open("r+b")).fileno(), 3))[:] = b"two"
            assert set(guest.ask("[os.pread(fd, 9, 0).decode() for fd in fds]")) == {"two"}


def test_a_request_keeps_its_descriptors_when_open_files_take_all_others(tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, _FEW_DESCRIPTORS) as guest:
        guest.do("""
            for n in range(20): os.makedirs(f'd{n}/a/b')
            kept = [open(f'f{n}', 'w') for n in range(40)]
            open('d0/a/b/it', 'w').close()
            for n in range(19): os.rename(f'd{n}/a/b/it', f'd{n + 1}/a/b/it'); os.link(f'd{n + 1}/a/b/it', f'd{n}/a/link')
        """)
        assert list(guest.here.rglob("it")) == [guest.here / "d19/a/b/it"] and len(list(guest.here.glob("d*/a/link"))) == 19
