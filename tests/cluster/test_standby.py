"""An agent, its file server, a keeper and their mount serve one user's jobs in turn. Each job sees home's files as they are."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from mig.kernel import inotify, procfs
from tests.cluster.conftest import LabUnderTest, make_name
from tests.support.faults.helpers import helpers, idle
from tests.support.lab.helpers import GUESTS, PYTHON, migrate, wait_text
from tests.support.lab.shared_directory import SHARED, share
from tests.support.waiting import some

USER = 1000
AT = "/var/tmp/standby"
FILE_SERVER = "mig-standby"
STATE = f"{PYTHON} {GUESTS}/tree_state.py"


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabUnderTest]:
    made = LabUnderTest(make_name(), "--set", "standby_s=600")
    made.user = USER
    try:
        made.let_move(False)
        share(made, tmp_path_factory.mktemp("disk"), "n1")  # a disk, unlike the node's overlay, reuses inode numbers
        yield made
    finally:
        made.down()


@pytest.fixture
def lab(pool: LabUnderTest) -> Iterator[LabUnderTest]:
    """A lab in which only this test's helpers stand by."""
    pool.run("n1", f"rm -rf {AT}; install -d -o {USER} {AT}", check=True)
    yield pool
    pool.make_whole()
    pool.wait_for(lambda: not [h for h in helpers(pool) if h.guest], "the guests' helpers are idle or gone")
    for pid in idle(pool, "n1"):
        os.kill(pid, signal.SIGKILL)
    pool.wait_for(lambda: not any(idle(pool, node) for node in ("n1", "n2", "n3")), "the keepers have followed their agents")


def away(lab: Any, script: str, *, uid: int = USER, host: str = "n2", agents: int = 1) -> str:
    """Run a job on ``host``, and return its output once ``agents`` agents and their keepers stand by."""
    said = lab.run("n1", ["mosrun", "-N", host, "bash", "-ec", f"test -d /.cell; {script}"], uid, cwd=AT, check=True)
    lab.wait_for(lambda: len(idle(lab, "n1")) == len(idle(lab, "n2") + idle(lab, "n3")) == agents, "the helpers stand by")
    assert not said.stderr
    return said.stdout


def child(pid: int, name: str) -> int:
    (found,) = [p for p in procfs.children(pid) if procfs.comm(p) == name]
    return found


def agents_port(lab: Any) -> int:
    """Return the port on which the idle agent listens."""
    (agent,) = idle(lab, "n1")
    (line,) = [line for line in lab.run("n1", "ss -Hltnp", check=True).stdout.splitlines() if f"pid={procfs.inner(agent)}," in line]
    return int(line.split()[3].rpartition(":")[2])


def test_the_next_job_has_the_same_helpers_and_finds_its_input_cached(lab: Any) -> None:
    file = f"{SHARED}/input"
    digest = lab.run("n1", f"head -c 1M /dev/urandom > {file}; sleep 0.1; md5sum {file}", USER, check=True).stdout
    with contextlib.ExitStack() as stack:
        reads = stack.enter_context(contextlib.closing(inotify.Watcher()))
        reads.add(str(lab.path("n1", file)), inotify.IN_ACCESS)
        job = lab.spawn("n1", ["mosrun", "-N", "n2", "python3", "-S", f"{GUESTS}/pin_pages.py", file, "end"], USER, cwd=AT)
        lab.wait_for(lambda: lab.output("n1", job) == "pinned\n", "the first job has read its input")
        (keeper,) = [h.pid for h in helpers(lab) if (h.node, h.kind, h.guest) == ("n2", "mig.cell.keeper", job)]
        (guest,) = [pid for pid in procfs.tree(keeper) if procfs.comm(pid) == "python3"]
        for fd, mode in ((8, os.O_PATH), (9, os.O_RDONLY)):
            stack.callback(os.close, os.open(f"/proc/{guest}/fd/{fd}", mode))
        lab.run("n1", f"touch {AT}/end", check=True)
        lab.wait_for(lambda: idle(lab, "n1") and idle(lab, "n2"), "the helpers stand by")
        first = idle(lab, "n1") + idle(lab, "n2")
        assert reads.read()
        assert away(lab, f"md5sum {file}") == digest
        assert (idle(lab, "n1") + idle(lab, "n2"), reads.read()) == (first, [])


@pytest.mark.parametrize(
    ("below", "jobs"),
    [
        (SHARED, 4),
        pytest.param("/dev/shm", 12, marks=pytest.mark.thorough),
        *(pytest.param(below, 100, marks=pytest.mark.long) for below in (SHARED, "/dev/shm", AT)),
    ],
)
def test_each_job_sees_what_has_changed_since_the_last(lab: Any, below: str, jobs: int) -> None:
    lab.run("n1", ["mkdir", top := f"{below}/tree-{jobs}"], USER, check=True)
    for seed in range(jobs):
        change = f"{STATE} change {top} {jobs}-{seed}"
        away(lab, change) if seed % 4 == 3 else lab.run("n1", change, USER, check=True)
        assert away(lab, f"{STATE} show {top}") == lab.run("n1", f"{STATE} show {top}", USER, check=True).stdout, seed


def test_a_new_file_with_a_cached_ones_inode_number_is_another_file(lab: Any) -> None:
    numbers = "stat -c %i file link directory"
    make = f"mkdir -p {SHARED}/reused; cd {SHARED}/reused; echo one > file; ln -s one link; mkdir directory; sleep 0.1; {numbers}"
    before = lab.run("n1", make, USER, check=True).stdout
    show = f"cd {SHARED}/reused; cat file; readlink link; stat -c %F directory"
    assert away(lab, show) == "one\none\ndirectory\n"
    replace = "rm file; echo two > file; rm link; ln -s two link; rmdir directory; : > directory"
    after = lab.run("n1", f"cd {SHARED}/reused; {replace}; {numbers}", USER, check=True).stdout
    assert away(lab, f"{show}; {numbers}") == f"two\ntwo\nregular empty file\n{after}", before


@pytest.mark.parametrize("directory", ["/dev/shm", AT, SHARED], ids=["tmpfs", "overlay", "disk"])
@pytest.mark.thorough
def test_a_write_through_a_mapping_is_seen_by_this_job_and_the_next(lab: Any, directory: str) -> None:
    names = [f"{directory}/mapped", f"{directory}/mapped.h"]
    increment = f"import mmap\nfor name in {names}: f = open(name, 'r+b'); m = mmap.mmap(f.fileno(), 0); m[0] += 1; m.close()"
    write, read = shlex.join(["python3", "-S", "-c", increment]), f"echo $(cat {' '.join(names * 3)})"
    lab.run("n1", f"echo a | tee {' '.join(names)}; sleep 0.1", USER, cwd=AT, check=True)
    lab.spawn("n1", f"until [ -e read ]; do sleep 0.01; done; {write}; sleep 0.1; : > written", USER, cwd=AT)
    assert away(lab, f"{read}; : > read; until [ -e written ]; do sleep 0.01; done; {read}") == "a a a a a a\nb b b b b b\n"
    lab.run("n1", write, USER, check=True)
    assert away(lab, f"{read}; rm {' '.join(names)}") == "c c c c c c\n"


@pytest.mark.thorough
def test_home_notices_nothing_of_a_parked_mount(lab: Any) -> None:
    lab.run("n1", f"mkdir {AT}/fs; mount -t tmpfs -o uid={USER} none {AT}/fs", check=True)
    lab.run("n1", "echo old > a.h; echo data > fs/input; sleep 0.1", USER, cwd=AT, check=True)
    away(lab, "cat a.h a.h a.h fs/input; exec 3>fs/output 4>lock; echo result >&3; flock 4")
    server = child(idle(lab, "n1")[0], FILE_SERVER)

    def held(*tops: str) -> list[str]:
        return [name for name in procfs.targets([server])[server].values() if name.startswith(tops)]

    assert held(f"{AT}/", "/#") == []
    lab.run("n1", f"cd {AT}; flock -n lock true && echo new | dd status=none oflag=nonblock of=a.h && umount fs", check=True)
    assert away(lab, "cat a.h; ls fs") == "new\n"
    lab.wait_for(lambda: not held("/var", "/etc"), "the system's files are parked too, except installed software")


@pytest.mark.long
def test_installed_software_stays_cached_and_coherent_until_its_timeout(lab: Any) -> None:
    def held(prefix: str) -> bool:
        return any(to.startswith(prefix) for its in procfs.targets(procfs.tree(*idle(lab, "n1"))).values() for to in its.values())

    top = "/usr/include/standby-installed"
    lab.run("n1", f"mkdir {top}; cd {top}; echo one | tee a.h b.py; touch -d 2001-01-01 * .; sleep 0.1", check=True)
    show = f"cd {top}; for _ in 1 2 3; do cat a.h b.py c.h 2>&1 || :; stat -c %s *; done"
    away(lab, show)
    for change in ("echo two 1<> a.h; echo more >> b.py; echo new > c.h", "mv c.h a.h"):
        lab.wait_for(lambda: not held("/var"), "the other files are parked")
        assert held(top)
        lab.run("n1", change, cwd=top, check=True)
        assert away(lab, show) == lab.run("n1", show, USER).stdout, change
    lab.wait_for(lambda: not held("/usr"), "installed software is parked")


@pytest.mark.thorough
def test_a_users_environment_stays_cached_until_one_of_its_files_is_removed(lab: Any) -> None:
    def held() -> set[str]:
        names = (to for its in procfs.targets(procfs.tree(*idle(lab, "n1"))).values() for to in its.values())
        return {os.path.basename(name) for name in names if name.startswith(f"{AT}/")}

    make = "mkdir other site-packages; echo 1 | tee site-packages/a.py site-packages/b.py; touch -d 2001-01-01 */*; sleep 0.1"
    lab.run("n1", make, USER, cwd=AT, check=True)
    away(lab, "ls other; cat */*.py")
    lab.wait_for(lambda: "other" not in held(), "the other files are parked")
    assert held() == {"site-packages", "a.py", "b.py"}
    lab.run("n1", "echo 22 > site-packages/a.py", USER, cwd=AT, check=True)
    assert away(lab, "cat */*.py") == "22\n1\n"
    lab.run("n1", "rm site-packages/b.py", USER, cwd=AT, check=True)
    lab.wait_for(lambda: not held(), "its space is free")
    assert away(lab, "cat */*.py") == "22\n"


@pytest.mark.parametrize("seeds", [3, pytest.param(15, marks=pytest.mark.long)])
@pytest.mark.thorough
def test_each_job_sees_what_has_changed_in_the_systems_files_that_stay_cached(lab: Any, seeds: int) -> None:
    """Each change follows a job at once, while root's files and all directories linger."""
    top = f"/usr/include/standby-{seeds}"
    changes = [
        "echo two 1<> a.h", "echo 3 > new; mv new a.h", "echo 4 > missing.h", "mv d e; mkdir d; echo 5 > d/b.h", "chmod 600 a.h",
        "chmod 644 a.h; rm missing.h", "chmod 700 d", "chmod 755 d; mount -t tmpfs none d", "umount d", "mount --bind e d", "umount d",
        "ln -sfn d/b.h link.h", "ln a.h e/twin; echo 6 >> e/twin", "rm -r d; echo 7 > d", "cp /bin/false program",
    ]  # fmt: skip
    make = "mkdir d; echo one > a.h; echo b > d/b.h; ln -s a.h link.h; cp /bin/true program; touch -hd 2001-01-01 . * d/*; sleep 0.1"
    lab.run("n1", f"mkdir {top}; cd {top}; {make}", check=True)
    use = "for _ in 1 2 3; do cat a.h d/b.h missing.h link.h || :; ./program || echo no; done 2>&1"
    show = f"cd {top}; {use}; stat -c '%n %s %a' *; stat -c %i [!d]*"  # the root of a tmpfs has a number that is taken
    for change in changes[:seeds]:
        away(lab, show)
        lab.run("n1", change, cwd=top, check=True)
        assert away(lab, show) == lab.run("n1", show, USER).stdout, change


@pytest.mark.thorough
def test_a_later_job_has_network_locks_and_a_shared_offset(lab: Any) -> None:
    away(lab, "true")
    first = idle(lab, "n1")
    server = "import socket; s = socket.create_server(('', 7431)); print(flush=True); [s.accept()[0].send(b'hello\\n') for _ in 'ab']"
    listener = lab.spawn("n1", ["python3", "-S", "-c", server], USER)
    lab.wait_for(lambda: lab.output("n1", listener), "the server")
    for n in range(2):
        job = "mosrun -N n2 bash -ec 'test -d /.cell; exec 4>lock; flock -n 4; cat < /dev/tcp/127.0.0.1/7431'"
        assert lab.run("n1", f"{{ echo {n}; {job}; echo end; }} > log; cat log", USER, cwd=AT, check=True).stdout == f"{n}\nhello\nend\n"
        lab.wait_for(lambda: idle(lab, "n1") == first and idle(lab, "n2"), "the same agent stands by again")


@pytest.mark.thorough
def test_the_next_job_gets_the_spares_and_leaves_new_ones(lab: Any) -> None:
    def connections() -> set[str]:
        return {line.split()[2] for line in lab.run("n2", f"ss -Htn state established dport {port}", check=True).stdout.splitlines()}

    away(lab, "true")
    (keeper,), port = idle(lab, "n2"), agents_port(lab)
    for n in range(2):
        lab.wait_for(lambda: away(lab, "echo") and len(connections()) > 2, "spares, which a slow agent may miss")
        (namespace,) = [to for to in procfs.targets([keeper])[keeper].values() if to.startswith("net:")]
        spares = connections()
        script = f"readlink /proc/self/ns/net > ns{n}; until [ -e end{n} ]; do sleep 0.01; done"
        lab.spawn("n1", ["bash", "-c", f"mosrun -N n2 bash -c '{script}' 2>&1 | cat"], USER, cwd=AT)
        assert wait_text(lab, f"{AT}/ns{n}").strip() == namespace
        used = connections()
        assert len(used) >= 2 and used <= spares
        lab.run("n1", f"touch {AT}/end{n}", check=True)
        lab.wait_for(lambda: idle(lab, "n1") and idle(lab, "n2") == [keeper], "the helpers stand by")
        lab.wait_for(lambda used=used: not connections() & used, "the end of the job's connections")


@pytest.mark.thorough
def test_a_job_sees_how_homes_network_has_changed_during_the_standby(lab: Any) -> None:
    away(lab, "true")
    first = idle(lab, "n1") + idle(lab, "n2")
    for verb in ("add", "del"):
        lab.run("n1", f"ip address {verb} 192.0.2.7/32 dev lo", check=True)
        assert ("192.0.2.7" in away(lab, "ip address")) == (verb == "add")
    assert idle(lab, "n1") + idle(lab, "n2") == first


@pytest.mark.thorough
def test_a_job_starts_when_other_connections_have_displaced_the_spares(lab: Any) -> None:
    away(lab, "true")
    first = idle(lab, "n1") + idle(lab, "n2")
    lab.run("n1", f"for _ in $(seq 8); do : < /dev/tcp/{lab.lab.node('n1').addr}/{agents_port(lab)}; done", check=True)
    assert away(lab, "echo 1") == "1\n"
    assert idle(lab, "n1") + idle(lab, "n2") == first


@pytest.mark.thorough
def test_helpers_serve_one_user_and_one_host(lab: Any) -> None:
    away(lab, "echo secret > private; chmod 600 private; cat private")
    assert away(lab, "cat private 2>&1 || true", uid=USER + 1, agents=2) == "cat: private: Permission denied\n"
    assert away(lab, "cat private", host="n3", agents=3) == "secret\n"
    grouped = f"setpriv --reuid {USER} --regid {USER} --groups 1234 mosrun -N n2 id -G"
    assert lab.run("n1", grouped, check=True).stdout == f"{USER} 1234\n"
    lab.wait_for(lambda: len(idle(lab, "n1")) == 4, "an agent for the other groups")


@pytest.mark.thorough
def test_a_later_job_moves_on_takes_a_checkpoint_and_comes_home(lab: Any) -> None:
    away(lab, "true")
    (agent,) = idle(lab, "n1")
    script = "exec 3>>log; flock 3; echo $$ > pid; n=0; until [ -e end ]; do echo $((n++)) >&3; sleep 0.05; done; echo done > result"
    pid = lab.spawn("n1", ["mosrun", "-N", "n2", "bash", "-c", script], USER, cwd=AT)
    assert int(wait_text(lab, f"{AT}/pid")) == pid
    assert agent in [h.pid for h in helpers(lab) if h.guest == pid]
    lab.wait_for(lambda: [e for e in lab.events("n1", kind="move", pid=pid) if e["outcome"] == "arrived"], "the end of its start")
    lab.run("n1", ["migrate", "--checkpoint", str(pid)], USER, check=True)
    for to in ("n3", "n2", "home"):
        migrate(lab, pid, to)
        assert lab.run("n1", f"flock -n {AT}/log true").returncode == 1
    lab.run("n1", f"touch {AT}/end", check=True)
    wait_text(lab, f"{AT}/result")
    lines = lab.path("n1", f"{AT}/log").read_text().split()
    assert lines == [str(n) for n in range(len(lines))]


@pytest.mark.thorough
def test_jobs_that_follow_each_other_at_once_share_two_sets_of_helpers(own_lab: Any) -> None:
    lab = own_lab("--set", "standby_s=600", "--set", "patience=30", nodes=2)
    lab.run("n1", "for i in 1 2 3 4; do mosrun -N n2 true & mosrun -N n2 true; wait; done", USER, check=True)
    lab.wait_for(lambda: not [h for h in helpers(lab) if h.guest], "all helpers are idle or gone")
    assert len(lab.events("n1", kind="move", outcome="arrived")) == 8
    assert len(idle(lab, "n1")) <= 2


@pytest.mark.thorough
def test_a_keeper_that_is_slower_than_its_agent_stands_by(lab: Any) -> None:
    losses = lab.events("n2", kind="lost")
    lab.path("n2", "/run/mig/faults/after_exit").write_text("hang")
    lab.run("n1", "mosrun -N n2 true", USER, check=True)
    lab.wait_for(lambda: not [h for h in helpers(lab) if h.guest], "its helpers are idle or gone")
    assert lab.events("n2", kind="lost") == losses
    lab.wait_for(lambda: idle(lab, "n2"), "the keeper stands by")


VICTIMS = [("n2", ""), ("n1", ""), ("n1", FILE_SERVER), ("n1", "mig-relay"), ("n2", "mig-relay")]


@pytest.mark.parametrize(("node", "name"), some(VICTIMS, VICTIMS[0], others=pytest.mark.thorough))
def test_the_death_of_an_idle_helper_harms_no_job(lab: Any, node: str, name: str) -> None:
    away(lab, "echo 1 > file")
    (pid,), (keeper,) = idle(lab, node), idle(lab, "n2")
    os.kill(child(pid, name) if name else pid, signal.SIGKILL)
    lab.wait_for(lambda: keeper not in idle(lab, "n2") and pid not in idle(lab, node), "the end of the standby")
    assert away(lab, "cat file") == "1\n"
    assert away(lab, "cat file") == "1\n"


@pytest.mark.thorough
def test_the_file_server_dies_while_the_next_job_starts(lab: Any) -> None:
    """The start must fail over, and not wait for the mount that the previous guest has left."""
    away(lab, "echo 1 > file; cp /bin/cat program")
    (agent,), (keeper,) = idle(lab, "n1"), idle(lab, "n2")
    server, fault = child(agent, FILE_SERVER), lab.path("n2", "/run/mig/faults/before_restore")
    fault.write_text("hang")
    pid = lab.spawn("n1", ["mosrun", "-N", "n2", f"{AT}/program", f"{AT}/file"], uid=USER)
    lab.wait_for(fault.with_suffix(".hit").exists, "the program is about to start")
    os.kill(server, signal.SIGKILL)
    fault.unlink()
    lab.wait_for(lambda: not lab.alive("n1", pid) and procfs.state(keeper) in (None, "Z"), "the job and its first keeper have exited")
    assert lab.output("n1", pid).splitlines()[-1] == "1"
    assert not [e for e in lab.events("n1", pid=pid) if "took longer" in str(e)]


@pytest.mark.thorough
@pytest.mark.parametrize("node", ["n1", "n2"])
def test_no_helper_outlives_its_omdiscd_without_a_guest(lab: Any, node: str) -> None:
    away(lab, "true")
    lab.restart_daemon(node)
    lab.wait_for(lambda: not idle(lab, node) and not idle(lab, "n2"), "the end of the standby")
    assert away(lab, "echo 1") == "1\n"


@pytest.mark.thorough
def test_the_standby_ends_in_time(own_lab: Any) -> None:
    lab = own_lab("--set", "standby_s=3", nodes=2)
    lab.run("n1", "mosrun -N n2 true", USER, check=True)
    lab.wait_for(lambda: idle(lab, "n1"), "the standby")
    lab.wait_for(lambda: not idle(lab, "n1") + idle(lab, "n2") and not [h for h in helpers(lab) if h.guest], "its end")


@pytest.mark.thorough
def test_each_job_is_warned_of_a_link_to_proc(lab: Any) -> None:
    lab.run("n1", f"ln -s /proc {AT}/link", USER, check=True)
    for _ in range(2):
        assert "has searched the processes" in lab.run("n1", f"mosrun -N n2 sh -c 'test -d {AT}/link/1'", USER, check=True).stderr
        lab.wait_for(lambda: not [h for h in helpers(lab) if h.guest], "its helpers are idle or gone")


@pytest.mark.thorough
def test_jobs_in_one_kept_cgroup_get_only_their_own_warnings(lab: Any) -> None:
    forks = f"for ((i = 0; i < {64 + 8 * os.cpu_count()}; i++)); do (:); done; sleep 0.3"  # the lookups get events of the cgroup
    jobs = [
        ("cat /proc/locks", "file locks"), ("cat /proc/mounts", "mount table"), ("(test -e /proc/2)", "searched"),
        (f"{forks}; test -e /proc/2", "searched"), (f"test -e /proc/2; {forks}", "searched"),
        ("perl -e 'open D, q(.); flock D, 2'", "locked a directory"),
    ]  # fmt: skip
    groups = {away(lab, quiet := "test -e /proc/$$; grep ^0: /proc/self/cgroup")}
    for script, warning in jobs:
        (line,) = lab.run("n1", ["mosrun", "-N", "n2", "bash", "-c", script], USER, cwd=AT).stderr.splitlines()
        assert warning in line
        lab.wait_for(lambda: idle(lab, "n1") and idle(lab, "n2"), "the helpers stand by")
        groups.add(away(lab, quiet))
    assert len(groups) == 1
    os.kill(*idle(lab, "n2"), signal.SIGKILL)
    lab.wait_for(lambda: not lab.run("n2", "find /sys/fs/cgroup -name 'mig-cell-*'; ls /run/mig/work").stdout, "the cgroup is removed")
