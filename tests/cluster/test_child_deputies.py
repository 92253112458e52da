"""The children of a guest are processes at home: ps shows them, and signals reach them exactly once."""

from __future__ import annotations

import json
import os
import signal
from typing import Any

import pytest

from mig.kernel import procfs
from tests.support.faults.helpers import helpers
from tests.support.lab import split
from tests.support.lab.helpers import Servant, Shell, migrate, servant
from tests.support.waiting import PATIENCE

COUNTER = r"""
def counter(before=''):
    code = f'''
import os, signal, sys
{before}
signal.pthread_sigmask(signal.SIG_BLOCK, WANTED := [signal.SIGRTMIN, signal.SIGRTMIN + 1])
print(os.getpid(), flush=True)
count = 0
while True:
    if signal.sigwait(WANTED) == signal.SIGRTMIN:
        count += 1
    else:
        print(count, flush=True)
'''
    p = subprocess.Popen(['python3', '-S', '-c', code], stdout=subprocess.PIPE)
    counters[pid := int(p.stdout.readline())] = p
    return pid
counters = {}
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
"""
"""Children that count SIGRTMIN, which is queued, and print the count at the next real-time signal."""


def ps(lab: Any, pid: int, fields: str) -> str:
    return " ".join(lab.run("n1", ["ps", "-ww", "-o", ",".join(f"{f}=" for f in fields.split()), "-p", str(pid)]).stdout.split())


def shown(lab: Any, pid: int, fields: str, expected: str) -> None:
    lab.wait_for(lambda: ps(lab, pid, fields) == expected, f"ps shows {fields} of {pid} as {expected!r}")


def kill(lab: Any, what: str) -> None:
    lab.run("n1", f"kill {what}", 1000, check=True)


def count(lab: Any, s: Servant, pid: int) -> int:
    kill(lab, f"-RTMIN+1 {pid}")
    return int(s.ask(f"counters[{pid}].stdout.readline()"))


@pytest.mark.thorough
def test_children_are_shown_and_signalled_wherever_they_run(lab: Any) -> None:
    with servant(lab) as s:
        s.do(COUNTER)
        old = s.ask("counter()")
        group, session = s.ask("os.getpgid(0), os.getsid(0)")
        migrate(lab, s.pid, "n2", mode="full")
        new = s.ask("counter()")
        for number, to in enumerate(("n3", "home", ""), 1):
            for pid in (old, new):
                shown(lab, pid, "ppid pgid sid uid comm", f"{s.pid} {group} {session} 1000 python3")
            kill(lab, f"-RTMIN {old}")
            kill(lab, f"-RTMIN -- -{group}")
            assert (count(lab, s, old), count(lab, s, new)) == (2 * number, number)
            if to:
                s.move(to)
        s.do("for _ in range(3): signal.sigwait([signal.SIGRTMIN])")
        assert not s.ask("bool(signal.sigpending())"), "the root got each signal to its group once"
        assert "CapPrm:\t0000000000000000" in lab.path("n1", f"/proc/{new}/status").read_text()
        kill(lab, f"-TERM {old}")
        kill(lab, f"-KILL {new}")
        assert s.ask("[p.wait() for p in counters.values()]") == [-15, -9]
        lab.wait_for(lambda: lab.children("n1", s.pid) == [], "their deputies are gone")
        assert not lab.events("n1", kind="error", pid=s.pid)


@pytest.mark.thorough
def test_the_roots_deputy_takes_the_name_and_arguments_of_each_program_that_it_executes(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do("import ctypes; ctypes.CDLL(None).prctl(15, b'a-name-of-15-by')")
        shown(lab, s.pid, "comm", "a-name-of-15-by")
        script = 'trap "exec sh -c \\"read line\\" $1" USR1; while :; do :; done'
        s.do(f"signal.signal(signal.SIGUSR1, lambda *_: os.execlp('sh', 'sh', '-c', {script!r}, 'first', 'x' * 5000))")
        kill(lab, f"-USR1 {s.pid}")
        shown(lab, s.pid, "comm args", f"sh sh -c {script} first {'x' * 5000}")
        kill(lab, f"-USR1 {s.pid}")  # the name stays
        shown(lab, s.pid, "args", f"sh -c read line {'x' * 5000}")
        lab.wait_for(lambda: [g["comm"] for node in ("n1", "n2") for g in lab.guests(node)] == ["sh", "sh"], "mosps has the name")
        kill(lab, f"-TERM {s.pid}")
        assert [e["comm"] for e in lab.wait_for(lambda: lab.events("n1", kind="end", pid=s.pid), "it has ended")] == ["sh"]


@pytest.mark.thorough
def test_a_deputy_follows_exec_and_stops_and_is_listed(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        child = s.ask("(p := subprocess.Popen(['sh', '-c', 'read x; exec sleep 600'], stdin=subprocess.PIPE)).pid")
        shown(lab, child, "args", "sh -c read x; exec sleep 600")
        s.do("p.stdin.close()")
        shown(lab, child, "comm args", "sleep sleep 600")

        def listed() -> list[tuple[str, str, int]]:
            rows = json.loads(lab.run("n1", "mosps --json", 1000).stdout)
            return [(r["comm"], r["where"], r["root"]) for r in rows if r["pid"] == child]

        lab.wait_for(lambda: listed() == [("sleep", "n2", s.pid)], "mosps lists it")
        assert f"{child} (sleep) goes from n2 to n3" in lab.run("n1", f"migrate --dry-run {child} n3", 1000).stdout
        kill(lab, f"-STOP {child}")
        assert s.ask("os.waitid(os.P_PID, p.pid, os.WSTOPPED).si_status") == signal.SIGSTOP
        kill(lab, f"-CONT {child}")
        assert s.ask("os.waitid(os.P_PID, p.pid, os.WCONTINUED).si_status") == signal.SIGCONT
        for sig, state in (("SIGSTOP", "T"), ("SIGCONT", "S"), ("SIGSTOP", "T")):
            s.do(f"p.send_signal(signal.{sig})")
            shown(lab, child, "state", state)
        s.do("p.kill(); p.wait()")
        shown(lab, child, "pid", "")


@pytest.mark.thorough
def test_groups_and_sessions_are_those_of_the_guest(lab: Any) -> None:
    with servant(lab) as s:
        s.do(COUNTER)
        session = s.ask("os.getsid(0)")
        s.move("n2")
        leader = s.ask("counter('os.setpgid(0, 0)')")
        member = s.ask(f"counter('os.setpgid(0, {leader})')")
        alone = s.ask("counter('os.setsid()')")
        daemon = s.ask("counter('os.setsid(); os.fork() and os._exit(0)')")
        shown(lab, leader, "ppid pgid sid", f"{s.pid} {leader} {session}")
        shown(lab, member, "ppid pgid sid", f"{s.pid} {leader} {session}")
        shown(lab, alone, "ppid pgid sid", f"{s.pid} {alone} {alone}")
        exited = s.ask(f"counters[{daemon}].pid")
        shown(lab, daemon, "pgid sid", f"{exited} {exited}")
        kill(lab, f"-RTMIN -- -{leader} -{exited}")
        assert [count(lab, s, pid) for pid in (leader, member, alone, daemon)] == [1, 1, 0, 1]
    for pid in (leader, member, alone, daemon):
        shown(lab, pid, "pid", "")


@pytest.mark.thorough
def test_the_terminal_signals_each_process_once(lab: Any) -> None:
    shell = Shell(lab)
    child = "trap 'echo caught' INT; echo pid $$; while :; do sleep 600 & wait; done"
    lab.run("n1", ["tee", "/tmp/catcher"], 1000, input=child, check=True)
    pid = shell.start("bash -c 'trap : INT; bash catcher; true'")
    root = int(ps(lab, pid, "ppid"))
    migrate(lab, root, "n2")
    shown(lab, pid, "tty pgid", f"{ps(lab, root, 'tty')} {root}")
    shell.c.sendintr()
    shell.expect("caught")
    shell.c.sendcontrol("z")
    assert "caught" not in shell.prompt()
    shown(lab, pid, "state", "T")
    shell.type("fg")
    shown(lab, pid, "state", "S")
    kill(lab, f"-- -{root}")
    assert "caught" not in shell.prompt()
    lab.wait_for(lambda: not lab.run("n1", f"pgrep -g {root}").stdout, "nothing is left")


@pytest.mark.thorough
def test_a_shell_gets_a_signal_before_it_sees_its_child_die_of_it(lab: Any) -> None:
    """The deputies report a signal to their group in any order; here the shell's is last."""
    shell = Shell(lab)
    root = shell.start("bash -c 'echo pid $$; read x; for i in $(seq 20); do sleep 600 & done; sleep 601; echo went on'")
    migrate(lab, root, "n2")
    shell.type("go")
    lab.wait_for(lambda: len(lab.run("n1", f"pgrep -g {root} -x sleep").stdout.split()) == 21, "all have deputies")
    command, others = (lab.run("n1", ["pgrep", "-g", str(root), "-xf", f"sleep {s}"]).stdout.split() for s in (601, 600))
    (agent,) = (h.pid for h in helpers(lab) if h.kind == "mig.agent.main" and h.guest == root and procfs.comm(h.pid) == "mig-agent")
    os.kill(agent, signal.SIGSTOP)
    try:
        for pids in (command, others, [str(root)]):
            kill(lab, " ".join(pids))
            lab.wait_for(lambda p=pids[-1]: ps(lab, p, "state pending") == "S 0000000000000000", "it has reported")
    finally:
        os.kill(agent, signal.SIGCONT)
    assert "went on" not in shell.prompt()


NO_NEW_PRIVS = "assert ctypes.CDLL(None).prctl(38, 1, 0, 0, 0) == 0"
SECCOMP = f"""
{NO_NEW_PRIVS}
import struct
allow_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0x7FFF0000))
assert ctypes.CDLL(None).prctl(22, 2, struct.pack("HP", 1, ctypes.addressof(allow_all)), 0, 0) == 0
"""


@pytest.mark.thorough
@pytest.mark.parametrize("sandbox", [NO_NEW_PRIVS, SECCOMP], ids=["no_new_privs", "seccomp"])
def test_children_of_a_sandboxed_guest_keep_their_pids_and_get_signals_to_their_group(lab: Any, sandbox: str) -> None:
    with servant(lab) as s:
        s.do(COUNTER)
        s.do(sandbox)
        s.move("n2")
        child, leader = s.ask("counter(), counter('os.setpgid(0, 0)')")
        shown(lab, leader, "pgid", str(leader))
        member = s.ask(f"counter('os.setpgid(0, {leader})')")
        shown(lab, member, "pgid", str(leader))
        shown(lab, child, "uid comm", "1000 python3")
        assert ps(lab, child, "cgroup") == ps(lab, s.pid, "cgroup")
        assert lab.run("n1", f"cat /proc/{child}/environ", 1000).returncode, "the user cannot trace it"
        kill(lab, f"-RTMIN {child}")
        assert count(lab, s, child) == 1
        kill(lab, f"-RTMIN -- -{leader}")
        assert [count(lab, s, pid) for pid in (child, leader, member)] == [1, 1, 1]
        kill(lab, f"-RTMIN -- -{s.ask('os.getpgid(0)')}")
        lab.wait_for(lambda: count(lab, s, child) == 2, "the signal to the root's group arrives")
        assert [count(lab, s, pid) for pid in (child, leader, member)] == [2, 1, 1]


@pytest.mark.thorough
def test_a_child_is_signalled_while_its_memory_is_still_at_home(lab: Any) -> None:
    with servant(lab) as s:
        s.do(COUNTER)
        big, small = s.ask("counter('big = os.urandom(64 << 20)')"), s.ask("counter()")
        (point := lab.path("n2", "/run/mig/faults/mid_postcopy")).write_text("hang")
        migrate(lab, s.pid, "n2", mode="post-copy")
        lab.wait_for(point.with_suffix(".hit").exists, "memory is on its way")
        kill(lab, f"-RTMIN {small}")
        status = lab.path("n1", f"/proc/{small}/status")
        lab.wait_for(lambda: "ShdPnd:\t0000000000000000" in status.read_text(), "the original has no signal that would absorb the next")
        kill(lab, f"-TERM {big}")
        point.unlink()
        assert s.ask(f"counters[{big}].wait()") == -15
        lab.wait_for(lambda: lab.children("n1", s.pid) == [small] and "deputy" in str(lab.path("n1", f"/proc/{small}/exe").readlink()))
        assert count(lab, s, small) == 1


@pytest.mark.thorough
def test_deputies_match_the_guest_again_after_a_restart(lab: Any) -> None:
    with servant(lab) as s:
        s.do(COUNTER)
        s.move("n2")
        kept = s.ask("counter()")
        lab.ask("n1", "save", wait=PATIENCE, pid=s.pid)
        shown(lab, kept, "comm", "python3")
        started = ps(lab, kept, "lstart")
        kill(lab, f"-RTMIN {kept}")
        lab.run("n2", "kill -KILL $(pgrep -x mig-keeper)", check=True)
        lab.wait_for(lambda: lab.events("n1", kind="move", pid=s.pid, was="stored", outcome="arrived"), "a restart")
        assert count(lab, s, kept) == 1
        assert ps(lab, kept, "lstart") == started


@pytest.mark.thorough
def test_pkill_signals_each_process_of_a_guest_at_home_once(lab: Any) -> None:
    """It finds both the processes and their deputies. SIGRTMAX is read last, and so marks the end."""
    count = "len(list(iter(lambda: signal.sigwait([signal.SIGRTMIN, signal.SIGRTMAX]), signal.SIGRTMAX)))"
    with split.parent(lab) as s:
        name = f"once-{s.pid}"
        s.do(f"signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN, signal.SIGRTMAX]); ctypes.CDLL(None).prctl(15, b'{name}')")
        pid = split.child(lab, s)
        s.move("home")
        lab.wait_for(lambda: lab.run("n1", f"pgrep -cx {name}").stdout in ("3\n", "4\n"), "the child is listed twice")
        lab.run("n1", f"pkill -RTMIN -x {name}; kill -RTMIN {s.pid} {pid}; kill -RTMAX {s.pid} {pid}", 1000, check=True)
        assert s.ask(f"ask({pid}, {count!r}), {count}") == (2, 2)
        s.do(f"tell({pid}, 'os._exit(0)'); wait({pid})")
        assert s.end() == 0


@pytest.mark.long
def test_a_signal_to_the_group_reaches_processes_that_are_being_forked(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        forks = "sleep 600 & read x; for i in $(seq 200); do sleep 600 & sleep 0.01; done; wait"
        for _ in range(3):
            leader = s.ask(f"(p := subprocess.Popen(['sh', '-c', '{forks}'], stdin=-1, stderr=-3, process_group=0)).pid")
            lab.wait_for(lambda leader=leader: len(lab.run("n1", f"pgrep -g {leader}").stdout.split()) == 2, "both have deputies")
            s.do("p.stdin.close()")
            lab.wait_for(lambda leader=leader: len(lab.run("n1", f"pgrep -g {leader}").stdout.split()) > 2, "it forks")
            kill(lab, f"-- -{leader}")
            assert s.ask("p.wait()") == -signal.SIGTERM
            lab.wait_for(lambda leader=leader: s.ask(f"os.system('kill -0 -{leader} 2>/dev/null')"), "nothing is left")
