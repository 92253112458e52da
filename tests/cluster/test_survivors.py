"""Processes that outlive their parents: they move with the guest, and the guest lives until the last of them has exited."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.lab.helpers import Shell, file_text, migrate, servant, where
from tests.support.lab.stalls import row
from tests.support.lab.survivors import rootless_guest

ORPHANS = """
def orphan(*steps):
    r, down = os.pipe(); up, w = os.pipe()
    if parent := os.fork():
        os.close(r); os.close(w); os.waitpid(parent, 0)
        return down, up
    for step in steps:
        step()
    if os.fork():
        os._exit(0)
    os.close(down)
    secret = os.urandom(1 << 22)
    while os.read(r, 1):
        os.write(w, repr((os.getpid(), os.getppid(), os.getpgid(0), os.getsid(0), hash(secret))).encode())
    os._exit(0)
def who():
    return [os.write(down, b"?") and os.read(up, 1000) for down, up in orphans]
def has_children():
    try:
        return bool(os.waitpid(-1, os.WNOHANG | 0x40000000))
    except ChildProcessError:
        return False
orphans = [orphan(), orphan(os.setsid), orphan(os.setpgrp)]
"""


@pytest.mark.thorough
def test_orphans_move_with_a_living_root_and_stay_orphans(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do(ORPHANS)
        before = s.ask("who()")
        assert [answer.split(b", ")[1] for answer in before] == [b"1"] * 3
        for node in ("n3", "home", "n2"):
            s.move(node)
            assert s.ask("who()") == before
            assert not s.ask("has_children()")


def test_an_orphan_with_threads_moves(lab: Any) -> None:
    """Like the servers that sccache and Gradle leave behind."""
    script = "import threading, time; threading.Thread(target=time.sleep, args=(600,)).start(); print(flush=True)"
    with servant(lab) as s:
        s.move("n2")
        s.do(f"""p = subprocess.Popen(['sh', '-c', 'python3 -c "$0" >&2 & echo $!', {script!r}], stdout=-1, stderr=-1)""")
        s.do("orphan = int(p.stdout.readline()); p.wait(); p.stderr.readline()")
        threads = s.ask("sorted(os.listdir(f'/proc/{orphan}/task'))")
        for node in ("n3", "home"):
            s.move(node)
            assert s.ask("sorted(os.listdir(f'/proc/{orphan}/task'))") == threads and len(threads) == 2
            assert "PPid:\t1\n" in s.ask("open(f'/proc/{orphan}/status').read()")
        s.do("os.kill(orphan, signal.SIGKILL)")


BACKGROUND = """
(until [ -e "$0.late" ]; do sleep 0.1; done; echo "child's line"; echo kept > "$0.result") &
echo "script's line"
exit 7
"""


@pytest.mark.thorough
def test_the_status_comes_at_once_and_a_background_command_moves_on_with_its_pipe(lab: Any) -> None:
    lab.admit_as_real(True)
    script = '{ mosrun -q -N n2 sh -c "$0" /tmp/bg; echo "status $?"; } | cat; echo closed'
    shell = lab.spawn("n1", ["bash", "-c", script, BACKGROUND], uid=1000)
    lab.wait_for(lambda: "status" in lab.output("n1", shell), "the script's parent has its status")
    guest = rootless_guest(lab)
    migrate(lab, guest["survivors"][0], "n3")
    lab.run("n3", "mosctl expel && mosctl noblock", check=True)
    lab.wait_for(lambda: where(lab, guest["pid"]) in ("n1", "n2"), "home has heard that it has left")
    assert lab.output("n1", shell).splitlines() == ["script's line", "status 7"]
    lab.path("n1", "/tmp/bg.late").touch()
    lab.wait_for(lambda: "closed" in lab.output("n1", shell), "the reader sees the end of the pipe")
    assert lab.output("n1", shell).splitlines()[2:] == ["child's line", "closed"]
    assert file_text(lab, "/tmp/bg.result") == "kept\n"
    lab.wait_for(lambda: not lab.guests("n1") and not lab.alive("n1", guest["pid"]), "the guest ends with its last process")


@pytest.mark.parametrize("options", ["-N n2", pytest.param("-A 1h", marks=pytest.mark.thorough)])
def test_process_substitution_gets_all_lines(lab: Any, options: str) -> None:
    lab.admit_as_real(True)
    job = "seq 100000 > >(sleep 0.3; sort -rn > $0; echo sorted)"
    done = lab.run("n1", ["bash", "-c", f'f=$(mktemp); mosrun -q {options} bash -c "$0" $f | cat; wc -l < $f', job], 1000, check=True)
    assert done.stdout == "sorted\n100000\n"


DAEMON = """
import os, signal, sys, time
if os.fork():
    os.wait()
    sys.exit()
os.setsid()
if daemon := os.fork():
    print(daemon, flush=True)
    os._exit(0)
signal.signal(signal.SIGTERM, lambda *_: open(sys.argv[1], "a").write("TERM\\n") and sys.exit())
null = os.open(os.devnull, os.O_RDWR)
for fd in range(3):
    os.dup2(null, fd)
time.sleep(1000)
"""


@pytest.mark.thorough
@pytest.mark.parametrize("by", ["its own PID", "the guest's PID"])
def test_a_daemon_frees_its_callers_pipe_and_is_stopped_from_home(lab: Any, by: str) -> None:
    lab.admit_as_real(True)
    log = f"/tmp/daemon-{len(by)}"
    script = 'pid=$(mosrun -q -N n2 python3 -S -c "$0" $1); kill -0 $pid && echo $pid'
    pid = int(lab.run("n1", ["bash", "-c", script, DAEMON, log], 1000, check=True).stdout)
    guest = rootless_guest(lab)
    assert guest["survivors"] == [pid]
    for node in ("n3", "home", "n2"):
        migrate(lab, pid, node)
    lab.signal("n1", pid if by == "its own PID" else guest["pid"], signal.SIGTERM)
    lab.wait_for(lambda: not lab.guests("n1") and not lab.alive("n1", pid), "the guest ends")
    assert file_text(lab, log) == "TERM\n"


TWO_WORKERS = """
worker='trap "echo $1 >> $0.term; exit" TERM; echo $$ > $0.$1; until [ -e $0.go ]; do sleep 0.01; done; echo $1 done'
sh -c "$worker" $0 member &
setsid sh -c "$worker" $0 daemon &
until [ -e $0.exit ]; do sleep 0.01; done
"""


def child_deputies(lab: Any, root: int) -> set[int]:
    return {pid for g in lab.ask("n1", "guests", all=True)["guests"] if g["pid"] == root for pid, _ in g["children"]}


def start_workers(lab: Any, base: str) -> tuple[int, int, int, int]:
    """Start a root that leads its group on n2; return the PIDs of its shell, itself, a member of its group, and a daemon."""
    lab.admit_as_real(True)
    script = f'set -m; mosrun -q -N n2 sh -c "$0" {base} & echo $! > {base}.root; wait $!; echo "status $?"'
    shell = lab.spawn("n1", ["bash", "-c", f"{{ {script}; }} 2>/dev/null | cat; echo closed", TWO_WORKERS], uid=1000)
    root, member, daemon = (int(lab.wait_for(lambda n=n: file_text(lab, f"{base}.{n}"))) for n in ("root", "member", "daemon"))
    lab.wait_for(lambda: {member, daemon} <= child_deputies(lab, root), "both have deputies")
    return shell, root, member, daemon


@pytest.mark.parametrize("target", ["root", pytest.param("group", marks=pytest.mark.thorough)])
def test_sigkill_spares_the_processes_that_it_was_not_sent_to(lab: Any, target: str) -> None:
    base = f"/tmp/killed-{target}"
    shell, root, member, _ = start_workers(lab, base)
    lab.run("n1", f"kill -KILL -- {root if target == 'root' else -root}", 1000, check=True)
    lab.wait_for(lambda: "status 137" in lab.output("n1", shell) and (target == "root" or not lab.alive("n1", member)))
    (end,) = lab.wait_for(lambda: lab.events("n1", kind="end", pid=root), "the root's end is an event")
    assert "continue as guest" in end["reason"]
    migrate(lab, rootless_guest(lab)["pid"], "n3")
    lab.path("n1", f"{base}.go").touch()
    lab.wait_for(lambda: "closed" in lab.output("n1", shell), "the others have ended")
    assert sorted(lab.output("n1", shell).splitlines()) == ["closed", "daemon done", *["member done"] * (target == "root"), "status 137"]
    lab.wait_for(lambda: not lab.guests("n1"), "the guest ends")


@pytest.mark.thorough
@pytest.mark.parametrize("state", ["moving", "stopped"])
def test_sigkill_that_also_kills_the_children_says_so_on_standard_error(lab: Any, state: str) -> None:
    point = lab.path("n2", "/run/mig/faults/after_dump")
    lab.admit_as_real(True)
    script = f'mosrun -q -N n2 sh -c "sleep 1000 & wait" 2>&1 & echo $! > /tmp/killed-{state}; wait $! 2> /dev/null'
    shell = lab.spawn("n1", ["sh", "-c", f"{{ {script}; }} | cat; echo closed"], uid=1000)
    root = int(lab.wait_for(lambda: file_text(lab, f"/tmp/killed-{state}")))
    (child,) = lab.wait_for(lambda: child_deputies(lab, root), "the child has a deputy")
    if state == "moving":
        point.write_text("hang")
        lab.spawn("n1", ["migrate", str(root), "n3"], uid=1000)
        lab.wait_for(point.with_suffix(".hit").exists, "it is dumped")
    else:
        lab.run("n1", f"kill -STOP {root} {child}", 1000, check=True)
        lab.wait_for(lambda: "T (stopped)" in lab.path("n1", f"/proc/{child}/status").read_text(), "the child's deputy is stopped")
    lab.signal("n1", root, signal.SIGKILL)
    lab.wait_for(lambda: not lab.alive("n1", child), "the child has ended")
    point.unlink(missing_ok=True)
    lab.wait_for(lambda: "closed" in lab.output("n1", shell), "all of it has ended")
    assert "has killed all of its processes" in lab.output("n1", shell)


@pytest.mark.thorough
def test_sigkill_stops_all_of_a_batch_job(lab: Any) -> None:
    lab.admit_as_real(True)
    script = 'cd "$(mktemp -d /var/tmp/batch.XXXXXX)"; exec mosbatch run --output out saved sh -c "sleep 1000 & wait"'
    batch = lab.spawn("n1", script, uid=1000)
    (root,) = lab.wait_for(lambda: [g["pid"] for g in lab.guests("n1") if (g["comm"], g["state"]) == ("sh", "running")], "it runs")
    (child,) = lab.wait_for(lambda: child_deputies(lab, root), "the child has a deputy")
    lab.signal("n1", root, signal.SIGKILL)
    lab.wait_for(lambda: not (lab.alive("n1", child) or lab.alive("n1", batch) or lab.guests("n1")), "all of it has ended")


@pytest.mark.thorough
def test_a_signal_to_the_exited_roots_group_spares_a_daemon(lab: Any) -> None:
    base = "/tmp/group-term"
    shell, root, member, daemon = start_workers(lab, base)
    lab.path("n1", f"{base}.exit").touch()
    guest = rootless_guest(lab)
    lab.run("n1", f"kill -TERM -- -{root}", 1000, check=True)
    lab.wait_for(lambda: not lab.alive("n1", member), "the member has exited")
    migrate(lab, guest["pid"], "n3")  # a signal that is held back is delivered before a move
    assert lab.alive("n1", daemon)
    lab.path("n1", f"{base}.go").touch()
    lab.wait_for(lambda: "closed" in lab.output("n1", shell) and not lab.guests("n1"), "the daemon has ended")
    assert file_text(lab, f"{base}.term") == "member\n"


@pytest.mark.thorough
def test_a_root_that_its_child_kills_while_it_is_stopped_reports_its_status(lab: Any) -> None:
    lab.admit_as_real(True)
    job = "(until [ -e $0.kill ]; do sleep 0.1; done; kill -KILL $$; until [ -e $0.go ]; do sleep 0.1; done) & kill -STOP $$"
    script = 'mosrun -q -N n2 sh -c "$0" /tmp/stopped & echo $! > /tmp/stopped.root; wait $!; echo "status $?"'
    shell = lab.spawn("n1", ["bash", "-c", script, f"until [ -e $0.stop ]; do sleep 0.1; done; {job}"], uid=1000)
    root = int(lab.wait_for(lambda: file_text(lab, "/tmp/stopped.root")))
    lab.wait_for(lambda: child_deputies(lab, root), "it runs")
    lab.path("n1", "/tmp/stopped.stop").touch()
    lab.wait_for(lambda: "State:\tT" in file_text(lab, f"/proc/{root}/status"), "its deputy is stopped")
    lab.path("n1", "/tmp/stopped.kill").touch()
    lab.wait_for(lambda: "status 137" in lab.output("n1", shell), "its parent has the status")
    lab.path("n1", "/tmp/stopped.go").touch()
    lab.wait_for(lambda: not lab.guests("n1"), "the guest ends")


@pytest.mark.thorough
def test_at_home_a_pipe_ends_when_the_survivors_have_closed_it(lab: Any) -> None:
    lab.admit_as_real(True)
    job = "echo up; until [ -e /tmp/direct ]; do sleep 0.1; done; (sleep 0.5; echo last; exec sleep 1000 >&- 2>&-) &"
    shell = lab.spawn("n1", ["bash", "-c", 'mosrun -q -N n2 sh -c "$0" | cat; echo closed', job], uid=1000)
    lab.wait_for(lambda: "up" in lab.output("n1", shell), "it runs")
    (pid,) = lab.wait_for(lambda: [g["pid"] for g in lab.guests("n1") if (g["comm"], g["state"]) == ("sh", "running")], "it has arrived")
    migrate(lab, pid, "home")
    lab.path("n1", "/tmp/direct").touch()
    lab.wait_for(lambda: "closed" in lab.output("n1", shell), "the reader sees the end of the pipe")
    assert lab.output("n1", shell).split() == ["up", "last", "closed"]
    guest = rootless_guest(lab)
    migrate(lab, guest["pid"], "n3")
    lab.signal("n1", guest["pid"], signal.SIGKILL)
    (end,) = lab.wait_for(lambda: lab.events("n1", kind="end", pid=guest["pid"]), "its end is an event")
    assert "SIGKILL" in end["reason"]


@pytest.mark.thorough
def test_a_background_command_keeps_the_terminal_while_the_shell_continues(lab: Any) -> None:
    lab.admit_as_real(True)
    shell = Shell(lab)
    try:
        job = "(until [ -e /tmp/tty-late ]; do sleep 0.1; done; echo late-$((6 * 7))) & echo early; exit 3"
        assert "early" in shell.run(f"mosrun -q -N n2 sh -c '{job}'")
        assert shell.status() == 3
        migrate(lab, rootless_guest(lab)["pid"], "n3")
        assert shell.run("echo typed").strip() == "typed"
        lab.path("n1", "/tmp/tty-late").touch()
        shell.expect("late-42")
        lab.wait_for(lambda: not lab.guests("n1"), "the guest ends")
    finally:
        shell.c.close(force=True)


@pytest.mark.thorough
def test_the_roots_end_has_its_own_name(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        child = s.ask("subprocess.Popen(['sleep', '600']).pid")
        s.begin("os.write(1, bytes(100_000)), os._exit(0)")  # its status waits until that is read
        lab.wait_for(lambda: row(lab, "n1", s.pid)["survivors"], "home knows of the survivor")
        with ThreadPoolExecutor(1) as background:
            background.submit(s.last_words)
            try:
                (end,) = lab.wait_for(lambda: lab.events("n1", kind="end", pid=s.pid), "the root has ended")
                assert (end["comm"], rootless_guest(lab)["comm"]) == ("python3", "sleep")
            finally:
                lab.signal("n1", child, signal.SIGKILL)
