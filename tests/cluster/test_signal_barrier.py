"""A signal reaches a guest before anything that has happened after it, such as the end of its input."""

from __future__ import annotations

import shlex
import time
from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, PYTHON, Servant, migrate, servant, where
from tests.support.lab.stalls import row, stalled

pytestmark = pytest.mark.thorough

_READER = "import os, sys; os.write(2, b'reads\\n'); os.read(0, 1); os.write(2, b'took it for complete\\n')"


def start(home: Servant, command: str) -> int:
    """Run a shell command with a reader in a process group of its own, and return its PID once the reader runs."""
    began = time.time()
    home.do(f"os.environ['READER'] = {_READER!r}")
    pid = home.ask(f"(p := subprocess.Popen(['bash', '-c', {command!r}], stdin=-1, stderr=-1, process_group=0)).pid")
    assert home.ask("p.stderr.readline()") == b"reads\n"
    assert not home.lab.events("n1", after=began, outcome="starts at home")
    return int(pid)


@pytest.mark.parametrize("receiver", ["child", "grandchild"])
def test_the_signal_is_pending_when_later_input_arrives(lab: Any, receiver: str) -> None:
    top = f"/tmp/signal-barrier-{receiver}"
    home = lab.spawn("n1", ["python3", str(GUESTS / "input_after_signal.py"), top, receiver])
    guest = int(lab.wait_for(lambda: lab.output("n1", home), "the PID of the guest"))
    migrate(lab, guest, "n2")
    lab.run("n1", ["touch", f"{top}/go"], check=True)
    lab.wait_for(lambda: "late" in lab.output("n1", home) or not lab.alive("n1", home), "the last round")
    host = where(lab, guest)
    lab.run("n1", ["touch", f"{top}/end"], check=True)
    lab.wait_for(lambda: not lab.alive("n1", home), "the end")
    assert (lab.output("n1", home).splitlines()[1:], host) == (["late: {}", "status 0"], "n2")
    lab.run("n1", ["rm", "-r", top], check=True)


def test_the_end_of_input_waits_for_a_deputy_that_does_not_run(lab: Any) -> None:
    with servant(lab) as home:
        pid = start(home, f'exec mosrun -N n2 {PYTHON} -c "$READER"')
        with stalled(lab, "n1", pid):
            home.do("p.terminate(); p.stdin.close(); time.sleep(0.5)")
        assert home.ask("p.stderr.read(), p.wait()") == (b"", -15)


def test_a_killed_guest_does_not_see_the_end_of_its_input(lab: Any) -> None:
    with servant(lab) as home:
        for _ in range(6):
            start(home, f'exec mosrun -N n2 {PYTHON} -c "$READER"')
            assert home.ask("p.kill(), p.stdin.close(), p.stderr.read(), p.wait()")[2:] == (b"", -9)


def test_a_stopped_guest_does_not_read_later_input(lab: Any) -> None:
    with servant(lab) as home:
        pid = start(home, f'exec mosrun -N n2 {PYTHON} -c "$READER"')
        home.do("p.send_signal(signal.SIGSTOP); os.waitid(os.P_PID, p.pid, os.WSTOPPED); p.stdin.close()")
        lab.wait_for(lambda: row(lab, "n1", pid)["state"] == "stopped")
        assert home.ask("select.select([p.stderr], [], [], 0.2)[0]") == []
        assert home.ask("p.send_signal(signal.SIGCONT), p.stderr.read(), p.wait()")[1:] == (b"took it for complete\n", 0)


def test_a_signal_to_a_pipeline_of_two_guests(lab: Any) -> None:
    with servant(lab) as home:
        for _ in range(6):
            pid = start(home, f'mosrun -N n2 sleep 600 | mosrun -N n3 {PYTHON} -c "$READER"')
            assert home.ask(f"os.killpg({pid}, signal.SIGTERM), p.stderr.read(), p.wait()")[1:] == (b"", -15)


_PIPELINES = {
    "siblings": f'sleep 600 | {PYTHON} -c "$READER"; :',
    "the root writes": f'exec sleep 600 > >(exec {PYTHON} -c "$READER")',
    "the root reads": f'exec {PYTHON} -c "$READER" < <(exec sleep 600)',
    "socket pair": f"""exec perl -MSocket -e '
        socketpair(R, W, AF_UNIX, SOCK_STREAM, 0);
        fork ? sleep : (open(STDIN, "<&R"), exec qw({PYTHON} -c), $ENV{{READER}})'""",
}


def start_pipeline(lab: Any, home: Servant, name: str) -> tuple[int, int]:
    """Return the PIDs of the guest and of its reader, once both processes of the pipeline have a deputy."""
    pid = start(home, f"exec mosrun -N n2 bash -c {shlex.quote(_PIPELINES[name])}")
    lab.wait_for(lambda: lab.run("n1", f"pgrep -g {pid} 'sleep|perl'").stdout, "the writer's deputy")
    return pid, int(lab.wait_for(lambda: lab.run("n1", f"pgrep -g {pid} python3").stdout, "the reader's deputy"))


@pytest.mark.parametrize("name", _PIPELINES)
def test_a_signal_to_a_pipeline_inside_a_guest(lab: Any, name: str) -> None:
    with servant(lab) as home:
        pid, reader = start_pipeline(lab, home, name)
        with stalled(lab, "n1", reader):
            home.do(f"os.killpg({pid}, signal.SIGTERM); time.sleep(0.5)")
        assert home.ask("p.stderr.read(), p.wait()") == (b"", -15)


@pytest.mark.parametrize("name", _PIPELINES)
def test_sigkill_for_a_pipeline_inside_a_guest(lab: Any, name: str) -> None:
    with servant(lab) as home:
        for _ in range(3):
            pid, _ = start_pipeline(lab, home, name)
            assert home.ask(f"os.killpg({pid}, signal.SIGKILL), p.stderr.read(), p.wait()")[1:] == (b"", -9)


def test_a_signal_to_the_writer_alone_ends_the_readers_input(lab: Any) -> None:
    with servant(lab) as home:
        start_pipeline(lab, home, "the root writes")
        assert home.ask("p.terminate(), p.stderr.read(), p.wait()")[1:] == (b"took it for complete\n", -15)


@pytest.mark.parametrize("sig", ["SIGTERM", "SIGKILL"])
def test_the_end_of_a_real_pipe_waits_for_the_signal_of_a_guest_at_home(lab: Any, sig: str) -> None:
    with servant(lab) as home:
        pid = start(home, f'exec mosrun -N n2 {PYTHON} -c "$READER"')
        migrate(lab, pid, "home")
        wait_for_gate(lab, home, pid)
        assert home.ask(f"p.send_signal(signal.{sig}), p.stdin.close(), p.stderr.read(), p.wait() == -signal.{sig}")[2:] == (b"", True)


@pytest.mark.parametrize("route", [["home", "n3"], ["home", "n3", "home"]])
def test_a_guest_that_was_at_home_gets_the_end_of_its_input(lab: Any, route: list[str]) -> None:
    with servant(lab) as home:
        pid = start(home, f'exec mosrun -N n2 {PYTHON} -c "$READER"')
        for node in route:
            migrate(lab, pid, node)
            if node == "home":
                wait_for_gate(lab, home, pid)
        assert home.ask("p.stdin.close(), p.stderr.read(), p.wait()")[1:] == (b"took it for complete\n", 0)


def wait_for_gate(lab: Any, home: Servant, pid: int) -> None:
    """Wait until the agent holds a write end of the guest's standard input, for at most a second."""
    pipe, agent = home.ask("os.fstat(p.stdin.fileno()).st_ino"), row(lab, "n1", pid)["helper"]
    lab.run("n1", f"for i in $(seq 100); do ls -l /proc/{agent}/fd | grep -q '^l-w.*{pipe}' && break; sleep 0.01; done")


_WRITER = """
import os, signal, tempfile, threading
signal.signal(signal.SIGUSR1, lambda *_: None)
def write(log):
    while True: os.pwrite(log.fileno(), b"line", 0)
threading.Thread(target=write, args=(tempfile.TemporaryFile(),), daemon=True).start()
os.write(2, b"reads\\n")
while os.read(0, 1): os.write(2, b".")
"""


def test_signals_do_not_stall_a_guest_with_unconfirmed_writes(lab: Any) -> None:
    """A confirmation that waited for the held replies would make each round time out, and all of them outlast the test's patience."""
    with servant(lab) as home:
        home.do(f"os.environ['WRITER'] = {_WRITER!r}")
        start(home, f'exec mosrun -N n2 {PYTHON} -c "$WRITER"')
        one_round = "(p.send_signal(signal.SIGUSR1), os.write(p.stdin.fileno(), b'.'), p.stderr.read(1))[2]"
        assert home.ask(f"b''.join({one_round} for _ in range(300))") == b"." * 300
        assert home.ask("p.stdin.close(), p.stderr.read(), p.wait()")[1:] == (b"", 0)
