"""A job that mosrun places starts on its host by exec, and inherits what it would at home. Unusual state travels in a dump instead."""

from __future__ import annotations

import json
import signal
import time
from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, Shell, file_text, migrate, wait_text, where
from tests.support.waiting import first

USER = 1000
AT = "/var/tmp/start-by-exec"
STATE = f"/usr/bin/python3 -I -S {GUESTS}/inherited.py"
AS_USER = f"setpriv --reuid {USER} --regid {USER}"


def before_exec(code: str) -> str:
    return f"/usr/bin/python3 -S -c 'import ctypes, os, signal, socket, sys; {code}; os.execvp(sys.argv[1], sys.argv[1:])' @"


@pytest.fixture
def lab(lab: Any) -> Any:
    lab.run("n1", f"rm -rf {AT}; install -d -o {USER} {AT}; seq 1000 > {AT}/in", check=True)
    return lab


def last_mode(lab: Any, began: float) -> str:
    (move,) = lab.wait_for(lambda: lab.events("n1", kind="move", after=began), "the event of the start")
    return str(move["mode"])


def compare(lab: Any, line: str, uid: int = USER) -> str:
    """Run ``line`` with the program in place of ``@``, at home and on n2. Return the mode of the start."""
    began = time.time()
    lines = [line.replace("@", f"mosrun -N {node} {STATE}") for node in ("n1", "n2")]
    here, there = (json.loads(lab.run("n1", each, uid, cwd=AT, check=True).stdout) for each in lines)
    assert (here["is_away"], there["is_away"]) == (False, True)
    assert there["state"] == here["state"]
    return last_mode(lab, began)


BY_EXEC = [
    "umask 027; ulimit -n 333 -s 4000 -c 7; trap '' USR1 PIPE; exec 7<in 8>>log; read x <&7; "
    "A=$'\\xff =' nice -n 7 ionice -c 3 chrt -b 0 choom -n 200 -- @ '' $'a \\xfe' 9<&7 5</dev/zero 6>out 300<in 0<&-",
    "setsid -w @",
    "set -m; @",
    "(parent=$BASHPID; (while kill -0 $parent 2>/dev/null; do sleep 0.01; done; exec env -u _ @) &) | cat",
    "echo 777 > /proc/self/timerslack_ns; echo 7 > /proc/self/coredump_filter; " + before_exec("signal.pthread_sigmask(0, [1, 12, 40])"),
    "mkdir -p $'d\\xff'; cd $'d\\xff'; env -i PATH=$PATH @ 2>&1",
]


@pytest.mark.parametrize("line", first(1, BY_EXEC))
def test_the_program_inherits_the_same_as_at_home(lab: Any, line: str) -> None:
    assert compare(lab, line) == "exec"


@pytest.mark.thorough
@pytest.mark.parametrize("line", ["(@); :", "set -m; true | (@)", "set -m; ( (@); exit)", "set -m; true | ( (@); exit)"])
def test_it_has_the_parent_group_and_session_that_mosrun_had(lab: Any, line: str) -> None:
    show, began = 'read -a f < /proc/self/stat; echo "${f[0]} ${f[*]:3:3}"', time.time()
    done = lab.run("n1", line.replace("@", f"{show}; exec mosrun -N n2 bash -c '{show}'"), USER, check=True)
    here, there = done.stdout.splitlines()
    assert (there, last_mode(lab, began)) == (here, "exec")


@pytest.mark.thorough
def test_it_keeps_what_a_login_has_given_it_and_files_that_it_could_not_open(lab: Any) -> None:
    login = f"echo {USER} > /proc/self/loginuid; install -m 600 in secret; exec 4<secret"
    rights = "--groups 2000,2001 --inh-caps +wake_alarm --ambient-caps +wake_alarm --bounding-set -net_raw"
    assert compare(lab, f"{login}; {AS_USER} {rights} @", 0) == "exec"


BY_DUMP = [
    before_exec("signal.alarm(1000)"),
    before_exec("signal.pthread_sigmask(0, [10]); os.kill(os.getpid(), 10)"),
    before_exec("[os.set_inheritable(fd, True) for fd in os.pipe()]"),
    "setarch -R @",
    "setpriv --no-new-privs @",
    "@ 5<.",
    "exec 5>lock; flock 5; @",
    "@ $(seq 30000)",
]


@pytest.mark.parametrize("line", first(1, BY_DUMP))
def test_what_an_exec_on_the_host_would_lose_travels_in_a_dump(lab: Any, line: str) -> None:
    assert compare(lab, line) != "exec"


@pytest.mark.thorough
def test_an_offset_that_it_shares_with_its_shell_stays_shared(lab: Any) -> None:
    line = "{ echo a; read x; mosrun -N n2 sh -c 'test -d /.cell && read x && echo $x && echo b >&2'; read x; echo $x; } <in >out 2>&1"
    lab.run("n1", line, USER, cwd=AT, check=True)
    assert file_text(lab, f"{AT}/out") == "a\n2\nb\n3\n"


@pytest.mark.thorough
def test_a_program_that_the_host_cannot_execute_gets_the_error_of_home(lab: Any) -> None:
    done = lab.run("n1", "echo '#!/nowhere' > script; chmod +x script; mosrun -N n2 ./script", USER, cwd=AT)
    assert (done.returncode, done.stderr) == (127, "mosrun: ./script: No such file or directory\n")


@pytest.mark.thorough
def test_a_set_user_id_program_keeps_its_privilege(lab: Any) -> None:
    lab.run("n1", f"install -m 4755 /usr/bin/id {AT}/id", check=True)
    assert lab.run("n1", "mosrun -N n2 ./id -u", USER, cwd=AT, check=True).stdout == "0\n"


@pytest.mark.thorough
@pytest.mark.parametrize("count", [256, 257])
def test_a_user_in_many_groups_starts_on_the_host(lab: Any, count: int) -> None:
    began, groups = time.time(), ",".join(map(str, range(2000, 2000 + count)))
    done = lab.run("n1", f"{AS_USER} --groups {groups} mosrun -N n2 sh -c 'id -G | wc -w'", 0, cwd=AT, check=True)
    assert (done.stdout, done.stderr) == (f"{count + 1}\n", "")
    assert (last_mode(lab, began) == "exec") == (count == 256)


@pytest.mark.thorough
def test_its_deputy_looks_like_the_program_and_it_moves_on_like_any_guest(lab: Any) -> None:
    script = "#! /bin/bash  -u \ntrap 'id -G > groups; exit' TERM; echo $$ > ready; while :; do sleep 0.1; done"
    lab.run("n1", "cat > job; chmod +x job", USER, cwd=AT, input=script, check=True)
    job = lab.spawn("n1", f"exec {AS_USER} --groups 6,2000 mosrun -N n2 ./job one", 0, cwd=AT)
    assert wait_text(lab, f"{AT}/ready") == f"{job}\n"
    lab.wait_for(lambda: lab.path("n1", f"/proc/{job}/exe").readlink().name == "deputy", "mosrun has become the deputy")
    lab.wait_for(lambda: file_text(lab, f"/proc/{job}/comm") == "job\n", "the deputy has named itself")
    lab.wait_for(lambda: lab.events("n1", kind="move", pid=job), "omdiscd has heard of the start")
    assert (file_text(lab, f"/proc/{job}/cmdline"), where(lab, job)) == ("/bin/bash\0-u\0./job\0one\0", "n2")
    for to in ("n3", "home"):
        migrate(lab, job, to)
    lab.signal("n1", job, signal.SIGTERM)
    assert wait_text(lab, f"{AT}/groups") == f"{USER} 6 2000\n", "it has regained the group that hosts withhold"


@pytest.mark.thorough
def test_it_has_the_terminal_and_job_control(lab: Any) -> None:
    began, shell = time.time(), Shell(lab)
    shell.type("mosrun -N n2 sh -c 'echo ready; while read x </dev/tty; do echo got $x; done'")
    shell.expect("ready\r\n")
    assert last_mode(lab, began) == "exec"
    shell.c.sendcontrol("z")
    assert "Stopped" in shell.prompt()
    shell.type("fg")
    shell.expect("done'\r\n")
    shell.c.sendline("this")
    shell.expect("got this\r\n")
    shell.c.sendcontrol("c")
    shell.prompt()
    assert shell.status() == 130


def test_a_job_moves_with_the_child_of_a_process_substitution(lab: Any) -> None:
    job = "sh -c 'echo one; until test -e go; do sleep 0.1; done; echo two'"
    pid = lab.spawn("n1", ["bash", "-c", f"exec mosrun -N n2 {job} > >(tr a-z A-Z >out)"], uid=USER, cwd=AT)
    (move,) = lab.wait_for(lambda: lab.events("n1", kind="move", pid=pid), "the event of the start")
    lab.run("n1", f"touch {AT}/go", check=True)
    assert move["outcome"] == "arrived", move
    lab.wait_for(lambda: lab.path("n1", f"{AT}/out").read_text() == "ONE\nTWO\n", "the child has written the output")


TRACER = """
import ctypes, os, sys
ptrace = ctypes.CDLL(None).ptrace
if not (child := os.fork()):
    ptrace(0, 0, 0, 0)  # TRACEME
    os.execvp(sys.argv[1], sys.argv[1:])
while os.WIFSTOPPED(status := os.waitpid(child, 0)[1]):
    ptrace(7, child, 0, 0)  # CONT
sys.exit(os.waitstatus_to_exitcode(status))
"""


def test_a_traced_job_is_refused_with_the_name_of_its_tracer(lab: Any) -> None:
    done = lab.run("n1", ["/usr/bin/python3", "-c", TRACER, "mosrun", "-N", "n2", "echo", "ran"], USER)
    assert (done.returncode, done.stdout) == (3, "") and "it is being traced by python3" in done.stderr
