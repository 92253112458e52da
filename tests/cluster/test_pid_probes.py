"""A guest that looks for a living process at home with kill or in /proc gets a warning, and one that looks for its own does not."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from tests.support.lab.helpers import migrate, servant
from tests.support.lab.split import child, parent, wait_until_listed
from tests.support.lab.stalls import row, stalled

PROBE = """
import subprocess
def exists(pid):
    try: return os.kill(pid, 0) is None
    except ProcessLookupError: return False
"""
OLD_CALLS = ["2, b'/proc/$0', 0", "4, b'/proc/$0', bytes(256)", "6, b'/proc/$0', bytes(256)"]
"""open, stat and lstat, which musl and old static programs use."""
SEARCHES = [
    "pgrep -x tail", "ps -q $0", "ps axo comm | grep -x tail", "cat /proc/*/comm | grep -x tail", "test -d /proc/$0", "cat /proc/$0/stat",
    "test -r /proc/$0", "stat /proc/$0", "readlink /proc/$0/exe", "python3 -Sc \"import os; os._exit(not os.access('/proc/$0', 0))\"",
    *(f"python3 -Sc \"import ctypes, os; os._exit(ctypes.CDLL(None).syscall({call}) < 0)\"" for call in OLD_CALLS),
    "(cd /proc && test -d $0)", "(cd /proc && cat ./$0/stat 2>&1)", "(cd /proc/self && test -e ../$0)", "(cd /proc/$0 2>&1)",
    "python3 -Sc \"import os; os._exit(not os.access('$0/stat', 0, dir_fd=os.open('/proc', os.O_PATH)))\"",
    "test -d /proc//$0", "test -d //proc/$0", "test -d /proc/./$0", "test -d /proc/self/../$0",
    "cd /; test -d proc/$0", "cd /tmp; test -d ../proc/$0",
]  # fmt: skip


def test_a_probe_for_a_process_at_home_is_reported(lab: Any) -> None:
    with servant(lab) as s, servant(lab) as at_home:
        s.do(PROBE)
        s.move("n2")
        assert not s.ask(f"exists({at_home.pid})")
        assert s.end() == 0 and f"on n2 it was told that process {at_home.pid} does not exist" in s.last_words()


@pytest.mark.thorough
def test_probes_for_its_own_processes_and_for_dead_ones_are_not(lab: Any) -> None:
    with servant(lab) as s:
        dead = int(lab.run("n1", "echo $$", 1000).stdout)
        s.do(PROBE + "children = [subprocess.Popen('cat', stdin=subprocess.PIPE)]")
        s.move("n2")
        s.do("children.append(subprocess.Popen('cat', stdin=subprocess.PIPE))")
        lab.wait_for(lambda: lab.alive("n1", s.ask("children[1].pid")), "the new child has a deputy")
        assert s.ask("all(map(exists, [os.getpid(), *(c.pid for c in children)]))")
        assert s.ask("[c.communicate() and exists(c.pid) for c in children]") == [False, False] and not s.ask(f"exists({dead})")
        assert s.end() == 0 and s.last_words() == ""


@pytest.mark.thorough
@pytest.mark.parametrize("search", SEARCHES)
def test_a_search_that_finds_no_process_is_reported(lab: Any, search: str) -> None:
    at_home = lab.spawn("n1", ["tail", "-f", "/dev/null"])
    said = lab.run("n1", ["mosrun", "-N", "n2", "sh", "-c", f"{search} >/dev/null || echo none", str(at_home)], 1000, check=True)
    assert said.stdout == "none\n" and said.stderr.count("has searched the processes on n2") == 1


@pytest.mark.thorough
def test_so_is_one_by_a_guest_that_has_arrived_in_proc(lab: Any) -> None:
    at_home = lab.spawn("n1", ["tail", "-f", "/dev/null"])
    said = lab.run("n1", ["mosrun", "-N", "n2", "sh", "-c", f"test ! -d {at_home}"], 1000, cwd="/proc", check=True)
    assert "has searched the processes on n2" in said.stderr


@pytest.mark.thorough
def test_a_lookup_of_its_own_process_is_not(lab: Any) -> None:
    script = "test -d /.cell && ps -o comm= -q $$; /bin/false & wait; test ! -d /proc/$! -a -e /proc/$PPID/stat -a -e /proc/1"
    said = lab.run("n1", ["mosrun", "-N", "n2", "sh", "-c", script], 1000, check=True)
    assert (said.stdout, said.stderr) == ("sh\n", "")


@pytest.mark.thorough
def test_nor_is_a_relative_path_outside_proc(lab: Any) -> None:
    script = "cd /tmp; test ! -e 7/stat -a ! -e /tmp/proc/7"
    assert lab.run("n1", ["mosrun", "-N", "n2", "sh", "-c", f"test -d /.cell || exit; {script}"], 1000, check=True).stderr == ""


@pytest.mark.thorough
def test_ordinary_programs_are_not(lab: Any) -> None:
    script = "bash -c 'cat <(realpath /proc/self/exe /dev/fd/0)' && ls -l /proc/$$/ && python3 -Sc 'import socket; socket.if_nameindex()'"
    assert lab.run("n1", ["mosrun", "-N", "n2", "sh", "-c", f"test -d /.cell && {script}"], 1000, check=True).stderr == ""


@pytest.mark.thorough
@pytest.mark.parametrize("rest", ["", "on a node with a long name"])
def test_a_pid_file_of_a_process_at_home_is_reported(lab: Any, rest: str) -> None:
    at_home = lab.spawn("n1", ["tail", "-f", "/dev/null"])
    check = "read pid rest < /tmp/probed.pid; test -d /proc/$pid || echo stale; rm /tmp/probed.pid"
    said = lab.run("n1", f"echo {at_home} {rest} > /tmp/probed.pid; mosrun -N n2 sh -c '{check}'", 1000, check=True)
    assert said.stdout == "stale\n" and f"on n2 it has read the PID file of process {at_home} and cannot see it" in said.stderr
    said = lab.run("n1", f"mosrun -N n2 sh -c 'test -d /.cell && echo $$ > /tmp/probed.pid; {check}'", 1000, check=True)
    assert (said.stdout, said.stderr) == ("", "")


@pytest.mark.thorough
def test_a_signal_that_misses_a_process_at_home_is_reported(lab: Any) -> None:
    at_home = lab.spawn("n1", ["tail", "-f", "/dev/null"])
    said = lab.run("n1", ["mosrun", "-N", "n2", "sh", "-c", f"kill {at_home} 2>/dev/null || true"], 1000, check=True)
    assert f"it was told that process {at_home} does not exist" in said.stderr


@pytest.mark.thorough
@pytest.mark.parametrize("command", ["cat /proc/locks", "cat /proc/net/tcp6", "ss -x"])
def test_a_list_of_locks_or_sockets_is_reported(lab: Any, command: str) -> None:
    said = lab.run("n1", ["mosrun", "-N", "n2", "sh", "-c", f"{command} >/dev/null"], 1000, check=True)
    assert said.stderr.count("has listed the file locks or sockets on n2") == 1


@pytest.mark.thorough
@pytest.mark.parametrize("is_foreign", [True, False])
def test_a_part_is_warned_only_of_processes_outside_its_job(lab: Any, is_foreign: bool) -> None:
    at_home = lab.spawn("n1", ["tail", "-f", "/dev/null"])
    with parent(lab) as s:
        part, sibling = child(lab, s), child(lab, s)
        migrate(lab, part, "n3")
        young = child(lab, s)
        s.do(f"ask({part}, 'exec(\"def lives(pid):\\\\n try: return not os.kill(pid, 0)\\\\n except OSError: return False\", globals())')")
        lab.wait_for(lambda: s.ask(f"ask({part}, 'lives({young})')"), "a later sibling has a placeholder")
        for pid in [at_home] if is_foreign else [part, s.pid, sibling, young]:
            assert s.ask(f"ask({part}, 'os.path.exists(\"/proc/{pid}\")')") != is_foreign
        s.do(f"for pid in {part, sibling, young}: tell(pid, 'os._exit(0)'); wait(pid)")
        assert s.end() == 0 and ("has searched the processes on n3" in s.last_words()) == is_foreign


@pytest.mark.thorough
def test_a_probe_for_a_process_group_at_home_is_reported(lab: Any) -> None:
    with servant(lab) as s, servant(lab) as at_home:
        at_home.do("os.getpgid(0) == os.getpid() or os.setpgid(0, 0)")
        s.do(PROBE)
        s.move("n2")
        assert not s.ask(f"exists(-{at_home.pid})")
        assert s.end() == 0 and f"process {at_home.pid} does not exist" in s.last_words()


@pytest.mark.thorough
def test_so_is_one_for_a_descendant_that_has_left_with_a_part(lab: Any) -> None:
    with parent(lab) as s:
        s.do(PROBE)
        part = child(lab, s, "CHILDREN.clear(); grandchild = start()")
        wait_until_listed(lab, grandchild := s.ask(f"ask({part}, 'grandchild')"))
        migrate(lab, part, "n3")
        lab.wait_for(lambda: not s.ask(f"exists({grandchild})") and lab.events("n1", kind="error", pid=s.pid), "its user is told")
        assert f"process {grandchild} does not exist" in lab.events("n1", kind="error", pid=s.pid)[0]["error"]


def through_link(lab: Any, target: str, path: str) -> Any:
    """Have a guest test ``path``, in which ``link`` leads to ``target``."""
    job = f"mosrun -N n2 sh -c 'test -d /.cell && test -e {path} || echo none'"
    return lab.run("n1", f'cd "$(mktemp -dp /tmp)"; ln -s {target} link; {job}; rm -r "$PWD"', 1000, check=True)


@pytest.mark.thorough
@pytest.mark.parametrize(("target", "path"), [("/proc/{}", "link"), ("../../proc/{}/stat", "link"), ("/proc/", "link/{}")])
def test_a_lookup_through_a_symbolic_link_is_reported(lab: Any, target: str, path: str) -> None:
    at_home = lab.spawn("n1", ["tail", "-f", "/dev/null"])
    said = through_link(lab, target.format(at_home), path.format(at_home))
    warning = f"was told that process {at_home} does not exist" if path == "link" else "has searched the processes on n2"
    assert (said.stdout, said.stderr.count(warning)) == ("none\n", 1)


@pytest.mark.thorough
@pytest.mark.parametrize("target", ["/proc/self/mounts", "/proc/1", "/proc/$(sh -c 'echo $$')", "proc/$$"])
def test_a_link_that_names_no_process_at_home_is_not(lab: Any, target: str) -> None:
    assert through_link(lab, target, "link").stderr == ""


@pytest.mark.thorough
@pytest.mark.parametrize("then", ["sleep 0.2", "read line"])
def test_a_guest_that_closes_its_standard_error_is_warned_before_the_end_of_file(lab: Any, then: str) -> None:
    command = ["mosrun", "-N", "n2", "sh", "-c", f": < /proc/locks; read line; exec 2>&-; {then}; true"]
    with servant(lab) as s:
        s.do(f"p = subprocess.Popen({command}, stdin=-1, stdout=-3, stderr=-1, bufsize=0)")
        lab.wait_for(lambda: lab.events("n1", kind="error", pid=s.ask("p.pid")), "home has the warning")
        assert s.ask("p.stdin.write(b'\\n') and p.stderr.read()").count(b"has listed the file locks") == 1
        assert s.ask("p.stdin.close(), p.wait()") == (None, 0)


def probe_in_a_burst(lab: Any, probes: str) -> tuple[int, str]:
    """Have a guest probe the PIDs ``probes`` while its keeper is stopped. Return the PID for ``alive`` there, and the guest's warnings."""
    with servant(lab) as s, servant(lab) as at_home:
        dead = int(lab.run("n1", "echo $$", 1000).stdout)
        s.do(f"{PROBE}alive, dead = {at_home.pid}, {dead}")
        s.move("n2")
        s.do("os.sched_setaffinity(0, [min(os.sched_getaffinity(0))]); (own := subprocess.Popen('true', process_group=0)).wait()")
        s.do(f"import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [10]); probes = {probes}")
        s.do("def burst(): signal.sigwait([10]); [*map(exists, probes)]")
        s.do("import threading; (thread := threading.Thread(target=burst)).start()")
        guest = row(lab, "n2", s.pid)
        threads = lab.path("n2", f"/proc/{guest['host_pid']}/task")
        with stalled(lab, "n2", guest["helper"]):
            lab.signal("n2", guest["host_pid"], signal.SIGUSR1)
            lab.wait_for(lambda: len(list(threads.iterdir())) == 1, "it has probed them")
        assert s.end() == 0
        return at_home.pid, s.last_words()


@pytest.mark.thorough
def test_probes_for_its_own_processes_hide_no_other(lab: Any) -> None:
    alive, said = probe_in_a_burst(lab, "[alive, *[os.getpid(), own.pid, -own.pid] * 1000]")
    assert f"process {alive} does not exist" in said and "too many" not in said


@pytest.mark.thorough
def test_more_probes_than_can_be_checked_are_reported(lab: Any) -> None:
    assert "too many processes outside its job" in probe_in_a_burst(lab, "[alive, *[dead] * 1000]")[1]
