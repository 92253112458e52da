"""Jobs at a site whose users come from SSSD or nscd stay on their hosts, get checkpoints, and are split."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import Surviving
from tests.support.faults.guarded_job import GUARD, Guarded
from tests.support.lab import name_services, split
from tests.support.lab.helpers import GUESTS, migrate, servant, where

pytestmark = pytest.mark.thorough

NAMES = "[pwd.getpwuid(uid).pw_name for uid in range({}, {})]"
MAPPED = "[line.split(None, 5)[5].strip() for line in open('/proc/self/maps') if '/mc/' in line or '/nscd/' in line]"
LOOP = """
import threading
wrong, rounds, is_over = [], 0, False
def look_up():
    global rounds
    while not is_over:
        try:
            wrong.extend(name for uid in range(2000, 2020) if (name := pwd.getpwuid(uid).pw_name) != f"u{uid}")
        except KeyError as e:
            wrong.append(str(e))
        rounds += 1
threads = [threading.Thread(target=look_up) for _ in range(count)]
for thread in threads:
    thread.start()
"""


class Site:
    """A lab whose home runs SSSD."""

    def __init__(self, lab: LabUnderTest) -> None:
        self.lab = lab
        name_services.install(lab, HOME)
        self.sssd = name_services.start_sssd(lab, HOME)

    def restart_sssd(self) -> None:
        """That deletes its caches, and closes all connections."""
        self.lab.signal(HOME, self.sssd, signal.SIGTERM)
        self.lab.wait_for(lambda: not self.lab.alive(HOME, self.sssd), "SSSD has exited")
        self.sssd = name_services.start_sssd(self.lab, HOME)


@pytest.fixture
def site(own_lab: Callable[..., LabUnderTest]) -> Site:
    return Site(own_lab())


def names(first: int, end: int) -> list[str]:
    return [f"u{uid}" for uid in range(first, end)]


@pytest.mark.long
@pytest.mark.parametrize("cache", ["/var/lib/sss/mc/passwd", "/var/cache/nscd/passwd"])
def test_lookups_neither_bring_a_guest_home_nor_go_wrong_in_a_move(site: Site, cache: str) -> None:
    """Its threads are in the middle of lookups when it leaves home, each time with the cache mapped anew."""
    lab = site.lab
    if "nscd" in cache:
        name_services.start_nscd(lab, HOME)
    started = lab.run(HOME, ["mosrun", "-N", "n2", "python3", "-c", f"import pwd; print(*{NAMES.format(2100, 2110)})"], 1000)
    assert (started.stdout.split(), started.stderr) == (names(2100, 2110), "")
    assert [e["to"] for e in lab.events(HOME, kind="move", outcome="arrived")] == ["n2"]
    for _ in range(4):
        with servant(lab) as guest:
            guest.do("import pwd")
            assert guest.ask(NAMES.format(2000, 2020)) == names(2000, 2020)
            assert guest.ask(MAPPED) == [cache]
            guest.do("count = 3" + LOOP)
            guest.move("n2")
            before = guest.ask("rounds")
            lab.wait_for(lambda: guest.ask("rounds") > before + 6, "its threads go on")  # noqa: B023
            guest.do("is_over = True; [thread.join() for thread in threads]")
            assert guest.ask("wrong") == [] and guest.ask(MAPPED) == [] and where(lab, guest.pid) == "n2"
            guest.move("home")
            assert guest.ask(NAMES.format(2200, 2203)) == names(2200, 2203)
            assert (guest.end(), guest.last_words()) == (0, "")


def test_a_process_moves_with_a_cache_that_was_deleted_and_that_others_still_map(site: Site) -> None:
    with servant(site.lab) as guest, servant(site.lab) as other:
        for s in (guest, other):
            s.do("import pwd; pwd.getpwuid(2000)")
        site.restart_sssd()
        assert guest.ask(MAPPED) == ["/var/lib/sss/mc/passwd (deleted)"]
        guest.move("n2")
        guest.move("n3")
        assert guest.ask(NAMES.format(2000, 2003)) == names(2000, 2003)
        assert (guest.end(), guest.last_words()) == (0, "")


@pytest.mark.parametrize(("mode", "wrapper"), [("full", ()), ("pre-copy-only", ("bwrap", "--dev-bind", "/", "/"))])
def test_a_tree_moves_with_both_caches(site: Site, mode: str, wrapper: tuple[str, ...]) -> None:
    lab = site.lab
    with servant(lab, wrapper=wrapper) as guest:
        guest.do((GUESTS / "splittable.py").read_text())
        guest.do("import ctypes, grp, pwd; grp.getgrgid(2000); data = bytearray(os.urandom(9 << 20)); digest = hash(bytes(data))")
        name_services.start_nscd(lab, HOME)
        guest.do("pwd.getpwuid(2000)")
        assert sorted(guest.ask(MAPPED)) == ["/var/cache/nscd/passwd", "/var/lib/sss/mc/group"]
        child = guest.ask("start()")
        migrate(lab, guest.ask("os.getpid()"), "n2", mode=mode)
        looks_up = "[pwd.getpwuid(2001).pw_name, grp.getgrgid(2001).gr_name, hash(bytes(data)) == digest]"
        assert guest.ask(f"{looks_up}, ask({child}, {looks_up!r}), {MAPPED}") == (["u2001", "g2001", True], ["u2001", "g2001", True], [])


@pytest.mark.parametrize("has_connection", [False, True])
def test_a_forked_worker_leaves_its_parent_which_shares_its_cache(site: Site, has_connection: bool) -> None:
    with servant(site.lab) as parent:
        parent.do((GUESTS / "splittable.py").read_text())
        parent.do(f"import pwd; pwd.getpwuid({2400 if has_connection else 2000})")  # the setup has put only u2000 into the cache
        worker = parent.ask("ask(start(), 'os.getpid()')")
        if has_connection:
            site.restart_sssd()
        for to in "n2", "n3", "home":
            migrate(site.lab, worker, to)
            assert parent.ask(f"ask({worker}, 'pwd.getpwuid(2401).pw_name'), pwd.getpwuid(2402).pw_name") == ("u2401", "u2402")


def test_a_backup_program_still_reads_the_cache(site: Site) -> None:
    tar = site.lab.run(HOME, ["sh", "-c", "mosrun -N n2 tar -C /var/lib/sss/mc -c sid | tar -xO | cmp - /var/lib/sss/mc/sid"], 1000)
    assert (tar.returncode, tar.stderr) == (0, "")


def test_a_child_is_split_off_with_its_parents_connection(site: Site) -> None:
    with split.parent(site.lab, "\nimport pwd") as guest:
        assert guest.ask("pwd.getpwuid(2300).pw_name") == "u2300"
        child = split.child(site.lab, guest)
        migrate(site.lab, child, "n3")
        assert guest.ask(f"ask({child}, 'pwd.getpwuid(2301).pw_name'), pwd.getpwuid(2302).pw_name") == ("u2301", "u2302")


class LookingUp(Surviving):
    """``looking_up.py``."""

    script = "looking_up.py"

    def lines(self) -> list[str]:
        return self.files().get("log", b"").decode().splitlines()

    def is_right(self) -> bool:
        return self.lines() == [f"{n} u{2000 + n % 600}" for n in range(len(self.lines()))]


@pytest.mark.long
def test_a_job_that_keeps_looking_up_users_is_saved_and_restarts_without_a_warning(site: Site) -> None:
    lab = site.lab
    job = LookingUp(lab, "looks-up", "-q", "-A", "5s", "-N", "n2")
    lab.wait_for(lambda: len(job.lines()) > 3, "it runs")
    for _ in range(5):
        lab.wait_for(lambda: lab.run(HOME, ["migrate", str(job.first_pid), "--checkpoint"]).returncode == 0, "it is saved")
    saved = len(job.lines())
    lab.wait_for(lambda: len(job.lines()) > saved + 3, "it has connected again")
    lab.kill("n2")
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored"), "it is restarted")
    job.end()
    assert job.is_right() and job.result is not None and job.result.stderr == ""


@pytest.mark.long
def test_checkpoints_lose_no_answer_of_a_thread_that_looks_up_users_without_a_pause(site: Site) -> None:
    lab = site.lab
    with servant(lab) as guest:
        guest.move("n2")
        guest.do("import pwd; count = 1" + LOOP)
        for _ in range(10):
            lab.wait_for(lambda: lab.run(HOME, ["migrate", str(guest.pid), "--checkpoint"]).returncode == 0, "it is saved")
        guest.do("is_over = True; [thread.join() for thread in threads]")
        assert guest.ask("rounds > 0, wrong") == (True, [])
        assert (guest.end(), guest.last_words()) == (0, "")


def test_a_checkpoint_does_not_restart_an_enumeration(site: Site) -> None:
    """SSSD sends 256 users at a time, and keeps the position with the connection."""
    lab = site.lab
    lab.wait_for(lambda: "u2599" in lab.run(HOME, ["getent", "passwd"]).stdout, "SSSD has listed its users")
    with servant(lab) as guest:
        guest.move("n2")
        guest.do("import ctypes; libc = ctypes.CDLL(None); libc.getpwent.restype = ctypes.POINTER(ctypes.c_char_p); seen = []")
        guest.do("libc.setpwent()\nwhile sum(name[:2] == b'u2' for name in seen) < 10: seen.append(libc.getpwent()[0])")
        refused = lab.run(HOME, ["migrate", str(guest.pid), "--checkpoint"])
        assert refused.returncode and "connected to a service" in refused.stderr, refused
        guest.do("while entry := libc.getpwent(): seen.append(entry[0])\nlibc.endpwent()")
        assert guest.ask("sorted(name.decode() for name in seen if name[:2] == b'u2')") == names(2000, 2600)
        assert lab.run(HOME, ["migrate", str(guest.pid), "--checkpoint"]).returncode == 0


class GuardedLookingUp(Guarded, LookingUp):
    pass


@pytest.mark.long
@pytest.mark.parametrize("has_sssd", [True, False])
def test_after_a_takeover_the_guard_resolves_users(site: Site, has_sssd: bool) -> None:
    lab = site.lab
    if has_sssd:
        name_services.install(lab, GUARD)
        name_services.start_sssd(lab, GUARD)
    job = GuardedLookingUp(lab, "guarded", "-N", "n2")
    lab.wait_for(lambda: len(lab.events(HOME, kind="guard", outcome="saved")) > 1, "its guard has a checkpoint after its first lookup")
    lab.kill(HOME)
    lab.wait_for(job.taken_over, "its guard goes on with it")
    job.let_end_there()
    lab.wait_for(lambda: job.has_been(GUARD, "end", "ended"), "it ends")
    warnings = [e for e in lab.events(GUARD) if "its guard has no name service" in str(e.get("reason"))]
    lab.start(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "guard", "came home"), "its results are at home")
    assert (job.is_right(), len(warnings)) == (has_sssd, int(not has_sssd))
