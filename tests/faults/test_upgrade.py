"""Jobs of version 0.1.0 outlive an upgrade that replaces the installed files under their agents and keepers.

The old version comes from the clone's history.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from mig import __version__, paths
from mig.errors import MigError
from tests.faults.conftest import HOME, nothing_left
from tests.support.faults.checkpointed_job import Surviving, expected
from tests.support.faults.guarded_job import GUARD, Guarded, home_has_all
from tests.support.lab.busy_pipeline import streams_intact
from tests.support.lab.desktop import configure
from tests.support.lab.helpers import Shell, migrate, servant

__all__ = ["expected"]  # a fixture

pytestmark = pytest.mark.long

RELEASE = "30fae3e"
ROOT = Path(__file__).parents[2]
UDP = "s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind(('', 7720)); s.sendto(b'unread', ('127.0.0.1', 7720))"
UDP_WARNING = "a node of an older version has handled its UDP sockets"
SEARCH_WARNING = "it has searched the processes on n2"
LOSS = "was interrupted and returned 4 of 8 bytes"
SOURCES = ("mig", "daemon", "tools")
INSTALLED = "/var/tmp/installed"
BACKFILL = """
import fcntl, signal
for name, value in dict(globals()).items():
    if name.startswith(("MFD_", "F_", "memfd_", "pidfd_", "copy_")):
        vars(fcntl if name.startswith("F_") else signal if name.endswith("signal") else os).setdefault(name, value)
"""
"""Gives the old version the calls that conda's Python lacks. tests/cluster/test_package.py upgrades from the system's Python."""


def environment(prefix):
    return {"PYTHONPATH": f"{prefix}:{prefix}/daemon:{prefix}/tools", "MIG_LIBEXEC": f"{prefix}/libexec"}


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """The sources and compiled helpers of the old version."""
    prefix = tmp_path_factory.mktemp("release")
    archive = subprocess.run(["git", "-C", ROOT, "archive", RELEASE, *SOURCES], check=True, stdout=subprocess.PIPE).stdout
    subprocess.run(["tar", "-C", prefix, "-x"], input=archive, check=True)
    (prefix / "tools/sitecustomize.py").write_text((ROOT / "mig/kernel/portable.py").read_text() + BACKFILL)
    shutil.copytree(paths.libexec(), prefix / "libexec", symlinks=True)
    build = "from mig import paths; from omtools.setup import helpers; helpers.build(paths.libexec())"
    subprocess.run([sys.executable, "-c", build], env=os.environ | environment(prefix), cwd=prefix, check=True)
    return prefix


@pytest.fixture
def old(own_lab, release, monkeypatch):
    """A lab whose daemons are of the old version."""
    # That version gives a guest the machine's monotonic clock instead of its node's, which differ only in a lab. A restart corrects
    # that, and a sleep until an absolute time would then last for the machine's uptime.
    monkeypatch.setenv("RELATIVE_SLEEP", "1")
    lab = own_lab()
    for node in lab.lab.nodes:  # for similar uptimes: the old version miscalculates clock offsets inside a node's time namespace
        lab.kill(node.name)
        lab.start(node.name)
    lab.let_move(False)
    install(lab, release, release / "libexec", "0.1.0")
    return lab


def install(lab, sources, libexec, version, only=None):
    nodes = [node for node in lab.lab.nodes if only in (None, node.name)]
    for node in nodes:
        prefix = lab.path(node.name, INSTALLED)
        for name in SOURCES:
            shutil.rmtree(prefix / name, ignore_errors=True)
            shutil.copytree(sources / name, prefix / name)
        if prefix.joinpath("libexec").exists():  # an upgrade leaves the private CRIU alone
            helpers = [path for path in libexec.iterdir() if path.name != "criu"]
            subprocess.run(["cp", "-a", "--remove-destination", *helpers, prefix / "libexec"], check=True)
        else:
            shutil.copytree(libexec, prefix / "libexec", symlinks=True)
        with pytest.MonkeyPatch.context() as m:
            for name, value in environment(INSTALLED).items():
                m.setenv(name, value)
            lab.restart_daemon(node.name)
    wanted = {(node.name, version) for node in nodes}
    lab.wait_for(lambda: wanted <= {(n["name"], n["version"]) for n in lab.ask(HOME, "status")["nodes"]}, f"the nodes run {version}")


def upgrade(lab):
    install(lab, ROOT, paths.libexec(), __version__)


def test_a_job_moves_on_and_is_restarted_after_an_upgrade(old, expected):
    lab, job = old, Surviving(old, "upgraded", "-A", "5s", "-N", "n2")
    lab.wait_for(lambda: job.host() == "n2" and job.saved(), "it is checkpointed on n2")
    upgrade(lab)
    lab.wait_for(lambda: job.host() == "n2", "the new omdiscd has found it")
    for to in ("n3", "home", "n2"):
        migrate(lab, job.pid, to)
    seen = job.saved()
    lab.wait_for(lambda: job.saved() > seen, "it is checkpointed again")
    lab.kill("n2")
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored"), "it is restarted")
    lab.start("n2")
    assert job.end() == expected
    nothing_left(lab)


def test_a_job_is_told_that_an_old_host_kills_its_survivors(old):
    install(old, ROOT, paths.libexec(), __version__, only=HOME)
    done = old.run(HOME, ["mosrun", "-q", "-N", "n2", "sh", "-c", "sleep 1000 & exit 7"], 1000)
    assert done.returncode == 7
    assert "n2 runs an older version, which kills the processes that outlive the first one" in done.stderr
    assert "may be interleaved" in old.run(HOME, "mosrun -q -N n2 true; true", 1000).stderr


def test_an_old_agent_still_replicates_to_its_guard(old, expected):
    lab, job = old, Guarded(old, "replicated", "-N", "n2")
    upgrade(lab)
    lab.wait_for(lambda: len(lab.events(HOME, kind="guard", outcome="saved")) > 1, "the guard gets further checkpoints")
    lab.kill(HOME)
    lab.wait_for(job.taken_over, "the guard takes over")
    job.let_end_there()
    lab.wait_for(lambda: job.has_been(GUARD, "end", "ended"), "it ends")
    lab.start(HOME)
    home_has_all(lab, job, expected)


@pytest.mark.parametrize("new", [HOME, "n2"])
def test_busy_pipes_work_between_versions(old, new):
    install(old, ROOT, paths.libexec(), __version__, only=new)
    assert streams_intact(old, ("n2", "n3", "n2"))


def test_an_old_host_delivers_unread_input_once(old):
    install(old, ROOT, paths.libexec(), __version__, only=HOME)
    with servant(old) as guest:
        guest.do("r, w = os.pipe(); os.write(w, b'unread'); os.close(w)")
        for to in ("n2", "home", "n3"):
            guest.move(to)
        assert (guest.ask("open(r).read()"), guest.end()) == ("unread", 0)


def refusal(lab, guest, to):
    with pytest.raises(MigError) as refused:
        lab.ask(HOME, "migrate", wait=60, pid=guest.pid, to=to)
    return " ".join(refused.value.lines())


def test_udp_sockets_move_to_and_from_an_old_host_with_a_warning(old):
    install(old, ROOT, paths.libexec(), __version__, only=HOME)
    with servant(old) as guest:
        guest.do(UDP)
        guest.move("n2")
        assert guest.ask("s.recv(9)") == b"unread"
        assert guest.end() == 0 and guest.last_words().count(UDP_WARNING) == 1
    for port, to in ((7720, "n3"), (0, "home")):  # home notices the first, and only the next keeper the second
        with servant(old) as guest:
            guest.move("n2")
            guest.do(f"s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind(('', {port})); s.sendto(b'x', ('127.0.0.1', 9))")
            if port:
                old.wait_for(lambda: any("udp 7720" in g["ports"] for g in old.guests(HOME)), "home has reserved the port")
            guest.move(to)
            assert guest.end() == 0
            assert guest.last_words().count(UDP_WARNING) == 1


@pytest.fixture
def old_home(old):
    for node in ("n2", "n3"):
        install(old, ROOT, paths.libexec(), __version__, only=node)
    return old


def test_a_host_prints_the_warnings_for_an_old_home(old_home):
    lab, search = old_home, "mosrun -q -N n2 ls /proc"
    for script in (f"{search}; true", f"{{ {search}; echo end >&2; }} 2> /tmp/said; cat /tmp/said >&2; tail -1 /tmp/said | grep -qx end"):
        assert lab.run(HOME, script, 1000, check=True).stderr.count(SEARCH_WARNING) == 1  # ls closes it before its exit
    assert lab.run(HOME, "mosrun -q -N n2 sh -c 'ls /; cat /etc/passwd | wc'; true", 1000, check=True).stderr == ""
    done = lab.run(HOME, ["mosrun", "-q", "-N", "n2", "sh", "-c", "sleep 1000 & exit 7"], 1000)
    assert done.returncode == 7 and "its others are killed because its home n1 runs an older version" in done.stderr
    with servant(lab) as guest:  # it runs on after closing its standard error
        guest.move("n2")
        guest.do("os.listdir('/proc')")
        lab.wait_for(lambda: any(SEARCH_WARNING in e["reason"] for e in lab.events("n2", kind="error", pid=guest.pid)), "it is noticed")
        guest.begin("os.close(1), os.close(2), os.read(0, 1)")
        assert guest.last_words().count(SEARCH_WARNING) == 1
    assert SEARCH_WARNING in Shell(lab).run(f"{search} > /dev/null")


def test_a_keeper_at_home_prints_the_warnings_for_an_old_agent(old):
    with servant(old) as guest:
        guest.move("n2")
        upgrade(old)
        old.wait_for(lambda: old.guests(HOME), "the new omdiscd has found it")
        guest.move("home")
        guest.do("os.listdir('/proc')")
        assert guest.end() == 0 and guest.last_words().count("it has searched the processes on n1") == 1


def cause_loss(lab, guest):
    """Have a move from n2 cut a receive short."""
    guest.do("import threading; a, b = socket.socketpair(); a.send(b'half')")
    guest.do("t = threading.Thread(target=b.recv, args=(8, socket.MSG_WAITALL)); t.start()\nwhile select.select([b], [], [], 0)[0]: pass")
    assert LOSS in refusal(lab, guest, "n3")
    guest.do("t.join()")


@pytest.mark.parametrize(("route", "status"), [((), 74), (("n3", "n2"), 74), (("n3", "home"), 0)], ids=["stays", "moves on", "goes home"])
def test_a_loss_is_reported_in_spite_of_an_old_home(old_home, route, status):
    with servant(old_home) as guest:
        guest.move("n2")
        cause_loss(old_home, guest)
        for to in route:
            guest.move(to)
        assert guest.ask("1") == 1 and guest.end() == status
        said = guest.last_words()
        assert said.count(LOSS) == 1 and ("it may exit with status 0 all the same" in said) == (status == 0)


def test_warnings_reach_a_file_before_the_guest_goes_to_its_old_home(old_home):
    with servant(old_home) as guest:
        guest.do("os.dup2(os.open('/tmp/said', os.O_WRONLY | os.O_CREAT), 2); os.write(2, b'before\\n')")
        guest.move("n2")
        guest.do("os.listdir('/proc')")
        guest.move("home")
        guest.do("os.write(2, b'after\\n')")
        assert guest.end() == 0
    before, warning, after = old_home.path(HOME, "/tmp/said").read_text().splitlines()
    assert (before, after) == ("before", "after") and SEARCH_WARNING in warning


def test_a_checkpoint_at_an_old_home_keeps_a_loss(old_home, release):
    lab = old_home
    configure(lab, HOME, mem_total="1000000")  # or it would be restarted there
    install(lab, release, release / "libexec", "0.1.0", only=HOME)
    with servant(lab) as guest:
        guest.move("n2")
        cause_loss(lab, guest)
        lab.run(HOME, ["migrate", "--checkpoint", str(guest.pid)], 1000, check=True)
        lab.kill("n2")
        lab.wait_for(lambda: any(g["where"] == "n3" and g["state"] == "running" for g in lab.guests(HOME)), "it is restarted on n3")
        assert guest.ask("1") == 1 and guest.end() == 74
        assert guest.last_words().count(LOSS) == 2  # before the checkpoint, and at the exit


def test_an_old_home_loses_no_data_unnoticed(old_home):
    old = old_home
    with servant(old) as guest:
        guest.do(UDP)
        guest.move("n2")
        old.wait_for(lambda: old.events("n2", kind="network", pid=guest.pid), "its host reports the risk")
        guest.move("n3")
        guest.move("home")
        assert guest.ask("s.recv(9)") == b"unread"
    with servant(old) as guest, servant(old) as peer:
        peer.do("l = socket.create_server(('127.0.0.1', 7721))")
        guest.move("n2")
        guest.do("s = socket.create_connection(('127.0.0.1', 7721)); s.setblocking(False); size = 0")
        guest.do("while select.select([], [s], [], 1)[1]: size += s.send(bytes(1 << 20))\ns.close()")
        assert "a closed connection to 127.0.0.1 whose data has not all arrived" in refusal(old, guest, "n3")
        assert peer.ask("len(l.accept()[0].makefile('rb').read())") == guest.ask("size")
        guest.move("n3")


def test_an_old_host_gets_no_process_with_a_protection_key(old):
    install(old, ROOT, paths.libexec(), __version__, only=HOME)
    code = "import ctypes, time; print(ctypes.CDLL(None).pkey_alloc(0, 0), flush=True); time.sleep(1000)"
    pid = old.spawn(HOME, ["python3", "-Sc", code], 1000)
    assert old.wait_for(lambda: old.output(HOME, pid), "it has asked for a key") == "1\n", "this test needs a CPU with protection keys"
    refused = old.run(HOME, ["migrate", str(pid), "n2"])
    assert refused.returncode == 3 and "cannot restore memory protection keys" in refused.stderr and old.alive(HOME, pid)


ZOMBIE = "os.waitid(os.P_PID, os.fork() or os._exit(128), os.WEXITED | os.WNOWAIT); print('..', end='', flush=True)"
TWO_WAY = "os.open(f'/proc/self/fd/{os.pipe()[0]}', os.O_RDWR); os.write(1, b'..')"
PARTS = """
c, offset, fd = ctypes.CDLL(None), 4096 * bool(os.fork()), os.open('/usr/bin/env', os.O_RDONLY)
c.mmap(*map(ctypes.c_long, (1 << 32, 4096, 1, 0x12, fd, offset))), os.close(fd), os.write(1, b'.')
"""


def test_an_old_host_gets_no_tree_that_it_would_restore_wrongly(old):
    install(old, ROOT, paths.libexec(), __version__, only=HOME)
    for code, words in ((ZOMBIE, "change the exit status"), (PARTS, "the wrong part of a mapped file"), (TWO_WAY, "a pipe read-only")):
        pid = old.spawn(HOME, ["python3", "-Sc", f"import ctypes, os, time\n{code}\ntime.sleep(1000)"], 1000)
        old.wait_for(lambda p=pid: old.output(HOME, p) == "..", "it is ready")
        failed = old.run(HOME, ["migrate", str(pid), "n2"])
        assert failed.returncode == 4 and words in failed.stderr and old.alive(HOME, pid)
