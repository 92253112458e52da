"""The host's relay repeats earlier lookups and opens ahead of the guest, which still sees every change."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from mig.checkpoints.files import ACCESSES, accesses
from mig.homefs import protocol as p
from mig.homefs.node import CacheTimeouts
from mig.kernel import procfs
from tests.support.kernel.home_changes import APPEARS, CHANGES, SLOW_INVALIDATIONS, put
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_LOG = """
from mig.homefs import protocol as p
from mig.homefs.coherence.prefetch import PrefetchLayer
def serve(self, do, r, inner=PrefetchLayer._serve, log=open({!r}, "ab", 0)):
    node = self._o.nodes.by_id[r.node]
    try: return inner(self, do, r)
    finally: log.write(b"" if node.regular else b"%s/%s\\n" % (node.name, p.name_at(r.body)))
PrefetchLayer._serve = serve
"""
_STATE = """
def state(name):
    try: st = os.lstat(name)
    except OSError as e: return errno.errorcode[e.errno]
    return [st.st_mode, st.st_nlink, st.st_size, st.st_mtime_ns]
"""
OWN_CHANGES = {
    "os.unlink('D/alias')": "old", "os.link('D/alias', 'D/third')": "old", "os.rename('D/there', 'D/alias')": "old",
    "os.chmod('D/alias', 0)": "EACCES", "os.write(os.open('D/alias', os.O_WRONLY), b'longer')": "longer", "os.truncate('D/alias', 1)": "o",
    "os.chmod('D', 0)": "EACCES",
}  # fmt: skip


class Guest(RelayedGuest):
    """A guest that uses ``there``, ``it.h`` and ``last`` in each of its directories, in this order."""

    log: Path

    def learn(self, directories: Iterable[str]) -> None:
        """Use the directories once, and wait until the host's entries have expired."""
        time.sleep(0.05)  # pages are kept only if their timestamps are older than a clock tick
        for d in directories:
            self.use(d)
        time.sleep(CacheTimeouts().stable_s + 0.1)

    def use(self, d: str, names: Iterable[str] = ("there", "it.h", "last")) -> None:
        """Read these files as a new job."""
        self._begin()
        self.do(f"""
            for name in {[f"{d}/{name}" for name in names]}:
                if os.path.exists(name): os.open(name, os.O_PATH)  # or the kernel may reclaim its inode
                read(name)
        """)

    def prefetch(self, d: str) -> None:
        """Take the first step in a directory, and wait until the host has the replies to the others."""
        self._begin()
        self.ask(f"state('{d}/there'), read('{d}/there')")
        until(lambda: f"{d}/last" in self.log.read_text().split())
        time.sleep(0.02)

    def _begin(self) -> None:
        time.sleep(0.002)
        os.close(os.open(f"/proc/{self.host.pid}/root{self.host.root}", os.O_RDONLY))  # as the keeper does for a new guest
        time.sleep(0.002)  # the relay's clock has milliseconds

    def check(self, d: str, contents: str) -> None:
        seen = self.ask(f"state('{d}/it.h'), read('{d}/it.h')")
        if contents == "ENOENT" or not (self.here / d).stat().st_mode & 0o100:
            assert seen == [contents, contents], d
        else:
            st = (self.here / d / "it.h").lstat()
            assert seen == [[st.st_mode, st.st_nlink, st.st_size, st.st_mtime_ns], contents], d

    def make(self, d: str, *names: str) -> None:
        for name in ("there", *names, "last"):
            put(self.here / d / name, "old")


@pytest.fixture
def guest(relay_build: str, tmp_path: Path) -> Iterator[Guest]:
    with Guest.served(tmp_path, SLOW_INVALIDATIONS + _LOG.format(str(tmp_path / "log")), writes_behind=True) as g:
        g.log = tmp_path / "log"
        g.do(_STATE)
        yield g


def test_a_prefetched_file_is_opened_without_asking_home(guest: Guest) -> None:
    for d in (directories := "abcdefgh"):
        guest.make(d, "it.h")
    guest.learn(directories)
    asked = []
    for d in directories:
        guest.prefetch(d)
        guest.home.requests()
        guest.check(d, "old")
        asked.append({p.LOOKUP, p.OPEN} & set(guest.home.requests()))
    assert set() in asked  # on a busy machine some expire first


@pytest.mark.parametrize("relay_build", ["installed", "sanitized"], indirect=True)
def test_what_home_changes_before_or_after_a_prefetch_is_seen(guest: Guest) -> None:
    cases = {f"missing-{name}": case for name, case in APPEARS.items()} | {f"known-{name}": case for name, case in CHANGES.items()}
    cases |= {f"{name}-before": case for name, case in cases.items() if not name.endswith(("directory", "forbid"))}
    for d in cases:
        guest.make(d, *["it.h"] * d.startswith("known"))
    guest.learn(cases)
    for d, (change, contents) in cases.items():
        if d.endswith("before"):
            change(guest.here / d)
            time.sleep(0.03)
        guest.prefetch(d)
        if not d.endswith("before"):
            change(guest.here / d)
        guest.check(d, contents)


def test_a_stat_of_a_file_that_was_read_does_not_ask_home(guest: Guest) -> None:
    for d in (directories := "abcdefgh"):
        guest.make(d, "it.h", "big.h")
        put(guest.here / d / "big.h", "x" * 200_000)  # no attributes come with its first open
    time.sleep(0.05)
    asked = []
    for d in directories:
        guest.use(d, ("there", "big.h", "last"))
        guest.prefetch(d)
        guest.home.requests()
        assert guest.ask(f"state('{d}/big.h')[2]") == 200_000
        asked.append({p.LOOKUP, p.GETATTR} & set(guest.home.requests()))
    assert set() in asked  # on a busy machine some expire first


@pytest.mark.parametrize("relay_build", ["installed", "sanitized"], indirect=True)
def test_such_a_stat_sees_every_change(guest: Guest) -> None:
    for d, (change, contents) in [*CHANGES.items(), *((str(n), case) for n, case in enumerate(OWN_CHANGES.items()))]:
        guest.make(d, "it.h")
        if isinstance(change, str):
            os.link(guest.here / d / "it.h", guest.here / d / "alias")
        time.sleep(0.05)
        guest.use(d)
        guest.prefetch(d)
        guest.do(change.replace("'D", f"'{d}")) if isinstance(change, str) else change(guest.here / d)
        guest.check(d, contents)


@pytest.mark.parametrize("relay_build", ["sanitized"], indirect=True)
@pytest.mark.parametrize(
    "jobs", [[("there", "it.h", "more", "last")] * 2, [("there", "it.h", "more", "it.h", "last")]], ids=["cached", "repeated"]
)
def test_a_step_that_is_cached_or_repeated_does_not_shorten_the_sequence(guest: Guest, jobs: list[tuple[str, ...]]) -> None:
    guest.make("d", "it.h", "more")
    time.sleep(0.05)
    for names in jobs:
        guest.use("d", names)
    guest.learn([])
    guest.log.write_text("")
    guest.prefetch("d")
    assert {"d/it.h", "d/more"} <= set(guest.log.read_text().split())


def test_what_the_guest_changes_by_another_name_is_seen(guest: Guest) -> None:
    for d in (directories := [str(n) for n in range(len(OWN_CHANGES))]):
        guest.make(d, "it.h")
        os.link(guest.here / d / "it.h", guest.here / d / "alias")
    guest.learn(directories)
    for d, (change, contents) in zip(directories, OWN_CHANGES.items(), strict=True):
        guest.prefetch(d)
        guest.do(change.replace("'D", f"'{d}"))
        guest.check(d, contents)


def test_an_unused_entry_does_not_keep_a_deleted_file(guest: Guest) -> None:
    guest.make("d", "it.h")
    guest.learn("d")
    guest.prefetch("d")
    guest.do("os.chmod('d/there', 0o600); os.closerange(3, 100); os.unlink('d/it.h')")
    until(lambda: not [name for name in procfs.targets([guest.home.pid])[guest.home.pid].values() if "it.h" in name])


@pytest.mark.parametrize("relay_build", ["sanitized"], indirect=True)
def test_a_sequence_may_be_longer_than_the_history(guest: Guest) -> None:
    for n in range(4500):
        put(guest.here / "d" / f"{n}.h", str(n))
    for first in (0, 4200):
        assert guest.ask(f"[read(f'd/{{n}}.h') for n in range({first}, 4500)]") == [str(n) for n in range(first, 4500)]
        guest.learn([])
    assert guest.log.read_text()


def test_a_job_with_checkpoints_gets_its_lookups_ahead_and_makes_its_own_opens(guest: Guest, tmp_path: Path) -> None:
    guest.make("d", "it.h")
    guest.home.ask("track files")
    guest.learn("d")
    guest.home.ask("track files", number=1, directory=str(tmp_path))
    guest.prefetch("d")
    assert [os.path.basename(e.path) for e in accesses.since(tmp_path / ACCESSES, 1).read] == [b"there"]
    guest.check("d", "old")
    assert [os.path.basename(e.path) for e in accesses.since(tmp_path / ACCESSES, 1).read] == [b"there", b"it.h"]


def test_an_unused_prefetch_in_a_busy_directory_does_not_hide_a_rename(guest: Guest) -> None:
    """Its entry is not cacheable, but the host's kernel never sees that, and keeps the one from the listing."""
    guest.make("d", "it.h", "other")
    guest.learn("d")
    guest.do("os.listdir('d')")
    (guest.here / "d/other").unlink()
    guest.prefetch("d")
    (guest.here / "d/it.h").rename(guest.here / "elsewhere.h")
    guest.check("d", "ENOENT")
