"""A child of a guest becomes a guest of its own, and its pipes, files, signals, stops and exit status stay as they were."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
from typing import Any

import pytest

from mig.kernel import procfs
from tests.faults.conftest import nothing_left
from tests.support.faults.helpers import helpers
from tests.support.lab.helpers import migrate, where
from tests.support.lab.split import child, parent, wait_until_listed
from tests.support.lab.stalls import row, stalled

pytestmark = pytest.mark.thorough

COUNTS = "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])"
COUNT = "sum(1 for _ in iter(lambda: signal.sigtimedwait([signal.SIGRTMIN], 0), None))"


def test_signals_stops_and_the_exit_status_reach_the_parent(lab: Any) -> None:
    with parent(lab) as s:
        s.do(COUNTS)
        pid = child(lab, s)
        migrate(lab, pid, "n3")
        assert (where(lab, s.pid), where(lab, pid)) == ("n2", "n3")
        assert s.ask(f"ask({pid}, '[os.getpid(), os.getppid()]')") == [pid, s.pid]
        s.move("home")
        s.do(f"os.kill({pid}, signal.SIGRTMIN)")
        lab.run("n1", f"kill -RTMIN -- -{s.ask('os.getpgid(0)')}", 1000, check=True)
        assert s.ask(f"ask({pid}, '[signal.sigwait([signal.SIGRTMIN]) for _ in range(2)]')") == [signal.SIGRTMIN] * 2
        for stop, resume in ((f"os.kill({pid}, signal.SIGSTOP)", "parent"), (f"tell({pid}, 'os.kill(os.getpid(), 19)')", "home")):
            s.do(stop)
            assert s.ask(f"wait({pid}, os.WUNTRACED)") == "stopped by SIGSTOP"
            lab.wait_for(lambda: [r["state"] for r in lab.guests("n1") if r["pid"] == pid] == ["stopped"], "the part is stopped")
            lab.wait_for(lambda: lab.run("n1", f"ps -o stat= -p {pid}").stdout.startswith("T"), "its deputy is stopped")
            s.do(f"os.kill({pid}, signal.SIGCONT)") if resume == "parent" else lab.signal("n1", pid, signal.SIGCONT)
            assert s.ask(f"wait({pid}, os.WCONTINUED)") == "continued"
            lab.wait_for(lambda: [r["state"] for r in lab.guests("n1") if r["pid"] == pid] == ["running"], "the part runs")
        assert s.ask(f"hear({pid})") is None
        assert s.ask(f"ask({pid}, {COUNT!r})") == 0, "each signal has arrived once"
        s.do(f"tell({pid}, 'os._exit(42)')")
        assert s.ask(f"wait({pid}), CHILDREN[{pid}][1].read()") == ("status 42", "")
        assert s.end() == 0
    nothing_left(lab)


def test_a_part_signals_its_parent_its_siblings_and_its_group(lab: Any) -> None:
    with parent(lab) as s:
        s.do(COUNTS)
        sender, away, stays = (child(lab, s) for _ in range(3))
        migrate(lab, sender, "n3")
        migrate(lab, away, "home")
        young = child(lab, s)
        lab.wait_for(lambda: s.ask(f"ask({sender}, 'os.path.exists(\"/proc/{young}\")')"), "a later sibling has a placeholder")
        others = {s.pid: "{}", **{pid: f"ask({pid}, {{!r}})" for pid in (away, stays, young)}}
        s.do(f"ask({sender}, '[os.kill(pid, signal.SIGRTMIN) for pid in {list(others)}]')")
        migrate(lab, sender, "n2")
        s.do(f"ask({sender}, 'os.kill(0, signal.SIGRTMIN)')")
        for there in others.values():
            assert s.ask(there.format("[int(signal.sigwait([signal.SIGRTMIN])) for _ in range(2)]")) == [signal.SIGRTMIN] * 2
        for _ in range(2):
            s.do(f"ask({sender}, 'os.kill({stays}, signal.SIGSTOP)')")
            assert s.ask(f"wait({stays}, os.WUNTRACED)") == "stopped by SIGSTOP"
            s.do(f"ask({sender}, 'os.kill({stays}, signal.SIGCONT)')")
            assert s.ask(f"wait({stays}, os.WCONTINUED)") == "continued"
        assert [s.ask(there.format(COUNT)) for there in others.values()] == [0] * 4, "each signal has arrived once"
        s.do(f"ask({sender}, 'os.kill({young}, signal.SIGTERM)')")
        assert s.ask(f"wait({young})") == "status -15"
        lab.wait_for(lambda: not s.ask(f"ask({sender}, 'os.path.exists(\"/proc/{young}\")')"), "its placeholder is gone")
        s.do(f"tell({sender}, '[os.kill({away}, 9), os.kill({stays}, 9), os._exit(5)]')")
        assert s.ask(f"wait({sender}), wait({away}), wait({stays})") == ("status 5", "status -9", "status -9")
        assert s.end() == 0
    nothing_left(lab)


def test_the_exit_of_a_part_waits_for_a_starved_placeholder(lab: Any) -> None:
    """A tracing stop stands in for the placeholder's wait for a CPU."""
    ptrace, detach, seize, interrupt = ctypes.CDLL(None).ptrace, 17, 0x4206, 0x4207

    def in_cell(pid: int) -> int:
        for here in procfs.tree(keeper)[1:]:
            with contextlib.suppress(ProcessLookupError):
                if procfs.inner(here) == pid and procfs.comm(here) != "mig-relay" and procfs.state(here) != "Z":
                    return here
        return 0

    with parent(lab) as s:
        sender, receiver = (child(lab, s) for _ in range(2))
        migrate(lab, sender, "n3")
        (keeper,) = [h.pid for h in helpers(lab) if (h.node, h.kind) == ("n3", "mig.cell.keeper")]
        placeholder = lab.wait_for(lambda: (pid := in_cell(receiver)) and procfs.state(pid) == "S" and pid, "its sibling has a placeholder")
        assert not ptrace(seize, placeholder, None, None) and not ptrace(interrupt, placeholder, None, None)
        os.waitpid(placeholder, 0)
        try:
            s.do(f"tell({sender}, '[os.kill({receiver}, signal.SIGTERM), os._exit(5)]')")
            lab.wait_for(lambda: not in_cell(sender), "the part has exited")
            young = child(lab, s)
            lab.wait_for(lambda: in_cell(young) or procfs.state(placeholder) != "t", "the keeper has gone on")
        finally:
            if was_killed := ptrace(detach, placeholder, None, None):
                os.waitpid(placeholder, 0)
        assert not was_killed
        s.do(f"os.kill({young}, 9)")
        assert s.ask(f"wait({sender}), wait({receiver}), wait({young})") == ("status 5", "status -15", "status -9")
        assert s.end() == 0
    nothing_left(lab)


def test_parts_share_a_pipe_and_a_file_position_with_their_parent(lab: Any) -> None:
    with parent(lab) as s:
        s.do("name = f'/tmp/split-{os.getpid()}'; out = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC); r, w = os.pipe()")
        s.do("lines = lambda who, n: [b'%d %06d %s\\n' % (who, i, b'x' * (i % 97)) for i in range(n)]")
        s.do("def write(fd, who, n): return sum(os.write(fd, line) for line in lines(who, n))")
        s.do("write(out, 0, 5)")
        away, stays = (child(lab, s, "os.close(r)") for _ in range(2))
        migrate(lab, away, "n3")
        s.do("os.close(w)")
        for who, pid in enumerate((away, stays), 1):
            s.do(f"tell({pid}, '[write(out, {who}, 300), write(w, {who}, 8000), os.close(w)]')")
        s.do("piped = os.fdopen(r, 'rb').readlines()")
        assert s.ask("[[x for x in piped if x.startswith(b'%d ' % who)] == lines(who, 8000) for who in (1, 2)], len(piped)") == (
            [True, True], 16000,
        )  # fmt: skip
        s.move("n3")
        s.do(f"write(out, 3, 5); hear({away}); ask({away}, 'write(out, 4, 5)'); write(out, 5, 5); written = open(name, 'rb').readlines()")
        assert s.ask("written[:5] == lines(0, 5), written[-15:] == lines(3, 5) + lines(4, 5) + lines(5, 5)") == (True, True)
        assert s.ask("sorted(written[5:-15]) == lines(1, 300) + lines(2, 300)")
        s.do(f"os.unlink(name); os.kill({away}, signal.SIGKILL); os.kill({stays}, signal.SIGKILL)")
        assert s.ask(f"wait({away}), wait({stays})") == ("status -9", "status -9")
        lab.wait_for(lambda: not lab.alive("n1", away), "the part is killed")
        assert s.end() == 0
    nothing_left(lab)


def test_a_refusal_changes_nothing_and_its_remedy_works(lab: Any) -> None:
    with parent(lab) as s:
        pid = s.ask("(p := subprocess.Popen(['sleep', '600'])).pid")  # it inherits the servant's input
        wait_until_listed(lab, pid)
        for options in ("--dry-run", ""):
            r = lab.run("n1", f"migrate {options} {pid} n3", 1000)
            assert r.returncode == 3 and "start it with </dev/null" in r.stdout + r.stderr, r
        assert f"migrate {s.pid} NODE" in r.stderr
        lab.wait_for(lambda: not where(lab, pid), "the agent for the part has exited")
        lab.signal("n1", pid, signal.SIGTERM)
        assert s.ask("p.wait()") == -signal.SIGTERM, "its deputy still forwards signals"
        s.do("script = 'mosrun -N n3 sh -c \"echo \\\\$$; mosps; exit 7\" </dev/null'")
        status, said = s.ask("subprocess.getstatusoutput(script + '; exit $?')")
        pid, *rows = said.splitlines()
        assert status == 7 and [row.split()[3] for row in rows if row.split()[0] == pid] == ["n3"], said
        assert s.end() == 0
    nothing_left(lab)


@pytest.mark.long
def test_descendants_move_with_a_part_and_outlive_it(lab: Any) -> None:
    with parent(lab) as s:
        s.do("r, w = os.pipe()")
        late = "import signal as s; s.pthread_sigmask(0, [s.SIGUSR1]); print(flush=True); s.sigwait([s.SIGUSR1]); print('late')"
        pid = child(lab, s, f"os.close(r); p = subprocess.Popen(['python3', '-S', '-c', {late!r}], stdout=w)")
        s.do("os.close(w); os.read(r, 1)")
        grandchild = s.ask(f"ask({pid}, 'p.pid')")
        migrate(lab, pid, "n3")
        lab.wait_for(lambda: any(r["pid"] == pid and grandchild in dict(r["children"]) for r in lab.ask("n1", "guests")["guests"]))
        s.do(f"tell({pid}, 'os._exit(3)')")
        assert s.ask(f"wait({pid})") == "status 3"
        lab.signal("n1", grandchild, signal.SIGUSR1)
        assert s.ask("os.fdopen(r).read()") == "late\n"
        assert s.end() == 0
    nothing_left(lab)


@pytest.mark.long
@pytest.mark.parametrize(("kill", "sig"), [("killpg", signal.SIGTERM), ("killpg", signal.SIGKILL), ("kill", signal.SIGKILL)])
def test_only_a_signal_to_the_group_reaches_the_descendants_of_a_part(lab: Any, kill: str, sig: int) -> None:
    with parent(lab) as s:
        pid = child(lab, s, "os.setsid(); p = subprocess.Popen(['sleep', '600'])")
        grandchild = s.ask(f"ask({pid}, 'p.pid')")
        migrate(lab, pid, "n3")
        lab.wait_for(lambda: any(r["pid"] == pid and grandchild in dict(r["children"]) for r in lab.ask("n1", "guests")["guests"]))
        s.move("n3")
        s.do(f"os.{kill}({pid}, {sig:d})")
        assert s.ask(f"wait({pid})") == f"status -{sig:d}"
        if kill == "kill":
            lab.wait_for(lambda: any(grandchild in r["survivors"] for r in lab.ask("n1", "guests")["guests"]), "it outlives the part")
            lab.signal("n1", grandchild, signal.SIGTERM)
        assert s.end() == 0
    nothing_left(lab)


@pytest.mark.thorough
def test_only_sigstop_to_the_group_stops_the_descendants_of_a_part(lab: Any) -> None:
    with parent(lab) as s:
        pid = child(lab, s, "os.setsid(); p = subprocess.Popen(['sleep', '6019'])")
        migrate(lab, pid, "n3")

        def states() -> tuple[str, str]:
            (row,) = (r for r in lab.guests("n1") if r["pid"] == pid)
            return row["state"], lab.run("n3", "ps -o s= -p $(pgrep -xf 'sleep 6019')").stdout.strip()

        for kill, descendant in (("kill", "S"), ("killpg", "T"), ("killpg", "T")):
            s.do(f"os.{kill}({pid}, signal.SIGSTOP)")
            lab.wait_for(lambda descendant=descendant: states() == ("stopped", descendant), f"{kill} has stopped them")
            s.do(f"os.{kill}({pid}, signal.SIGCONT)")
            lab.wait_for(lambda: states() == ("running", "S"), f"{kill} has continued them")
        s.do(f"tell({pid}, '[p.terminate(), os._exit(-p.wait())]')")
        assert s.ask(f"wait({pid})") == "status 15"
        assert s.end() == 0 and s.last_words() == ""


STOP_AGAIN = """
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
prctl = ctypes.CDLL(None).prctl
def stop_again(pid):
    with open(f"/proc/{pid}/stat", "rb") as f:
        prctl(15, b"waits")
        signal.sigwait([signal.SIGUSR1])
        os.kill(pid, signal.SIGCONT)
        while b") S " not in os.pread(f.fileno(), 100, 0):
            pass
        os.kill(pid, signal.SIGSTOP)
        time.sleep(1.5)
        prctl(15, b"done")
"""


def test_a_rescan_finds_a_stop_whose_report_has_overtaken_the_sigcont(lab: Any) -> None:
    """A stalled agent finds both at once, and the SIGCONT has the longer way."""
    with parent(lab, STOP_AGAIN) as s:
        migrate(lab, pid := child(lab, s), "n3")
        root, status = row(lab, "n2", s.pid)["host_pid"], lab.path("n3", f"/proc/{row(lab, 'n3', pid)['host_pid']}/status")

        def switches_if_stopped() -> int:
            return int(text.split("\nvoluntary_ctxt_switches:")[1].split()[0]) if "(stopped)" in (text := status.read_text()) else 0

        s.do(f"os.kill({pid}, signal.SIGSTOP)")
        lab.wait_for(lambda: row(lab, "n1", pid)["state"] == "stopped", "the part is stopped")
        before, name = lab.wait_for(switches_if_stopped), lab.path("n2", f"/proc/{root}/comm")
        s.begin(f"stop_again({pid})")
        lab.wait_for(lambda: name.read_text() == "waits\n")
        with stalled(lab, "n1", row(lab, "n1", s.pid)["helper"]):
            lab.signal("n2", root, signal.SIGUSR1)
            lab.wait_for(lambda: name.read_text() == "done\n")
        s.answer()
        lab.wait_for(lambda: switches_if_stopped() > before, "the part has continued and is stopped again")
        assert s.ask(f"os.kill({pid}, signal.SIGKILL), wait({pid})") == (None, "status -9")
        assert s.end() == 0


@pytest.mark.thorough
def test_a_part_under_no_new_privs_has_its_jobs_access_to_files(lab: Any) -> None:
    """Its deputy is the agent's creation, and has another group than the job."""
    name = "/var/tmp/made-by-a-part"
    with parent(lab, "\nctypes.CDLL(None).prctl(38, 1, 0, 0, 0)") as s:
        migrate(lab, pid := child(lab, s), "n3")
        s.do(f'ask({pid}, \'open("{name}", "x").close()\')')
    assert lab.run("n1", f"stat -c %u:%g {name}; rm {name}").stdout == "1000:1000\n"


SHARED_LOG = """
import threading, time
log = os.open('/tmp/split-log', os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
def write_lines():
    while True: os.write(log, b'line\\n'), time.sleep(0.001)
"""


@pytest.mark.thorough
def test_a_child_is_split_off_while_it_writes_at_a_shared_offset(lab: Any) -> None:
    """Home asks the keeper about its first write at that offset, and the freeze waits for that write."""
    with parent(lab, SHARED_LOG) as s:
        pid = child(lab, s, "threading.Thread(target=write_lines, daemon=True).start()")
        r = lab.run("n1", ["migrate", str(pid), "n3"])
        assert r.returncode == 0, r.stderr
        assert s.ask(f"ask({pid}, 'threading.active_count()')") == 2
        lab.signal("n1", pid, signal.SIGKILL)
        assert s.ask(f"wait({pid})") == "status -9"
