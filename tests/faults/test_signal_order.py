"""A signal to a process group reaches a shell before its command, so that it does not go on to the next."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import Servant, migrate, servant
from tests.support.lab.stalls import row, stalled

pytestmark = pytest.mark.thorough

SCRIPT = "for i in $(seq 20); do sleep 600 & done; sleep 601; echo went on"


def start_script(lab: Any, s: Servant) -> tuple[int, list[str]]:
    """Return the PID of a shell in a group of its own, and those of its children, beginning with the one that it waits for."""
    shell = s.ask(f"(p := subprocess.Popen(['sh', '-c', {SCRIPT!r}], stdout=-1, stderr=-3, process_group=0)).pid")
    lab.wait_for(lambda: lab.run(HOME, f"pgrep -c -g {shell} -x sleep").stdout == "21\n", "home shows all")
    return shell, [pid for n in (601, 600) for pid in lab.run(HOME, ["pgrep", "-g", str(shell), "-xf", f"sleep {n}"]).stdout.split()]


@contextmanager
def moving(faults: Faults, s: Servant, source: str, point: str) -> Iterator[None]:
    """Hold a move to n3 at a fault point during the block."""
    with ThreadPoolExecutor(1) as background:
        faults.set(source, point, "hang")
        move = background.submit(migrate, faults.lab, s.pid, "n3")
        try:
            faults.wait(source, point)
            yield
        finally:
            faults.clear(source, point)
        move.result()


def test_sigkill_that_the_agent_sees_last_for_the_shell(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        shell, children = start_script(lab, s)
        with stalled(lab, HOME, row(lab, HOME, s.pid)["helper"]):
            for pids in (children[:1], children[1:], [str(shell)]):
                lab.run(HOME, ["kill", "-KILL", *pids], check=True)
        assert s.ask("p.stdout.read(), p.wait()") == (b"", -9)


def test_the_shells_deputy_stalls(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        shell, _ = start_script(lab, s)
        with stalled(lab, HOME, shell):
            lab.run(HOME, f"kill -- -{shell}", check=True)
            time.sleep(1)
            assert lab.run(HOME, f"pgrep -c -g {shell} -x sleep").stdout == "21\n"
        assert s.ask("p.stdout.read(), p.wait()") == (b"", -15)
        assert (s.end(), s.last_words()) == (0, "")


def test_a_child_that_gets_its_deputy_while_the_signal_is_on_its_way(lab: Any) -> None:
    """That deputy has missed the signal, but its process must not."""
    script = "exec 3<&0; (sleep 603; (read x <&3); :) & wait"
    with servant(lab) as s:
        s.move("n2")
        shell = s.ask(f"(p := subprocess.Popen(['sh', '-c', {script!r}], stdin=-1, stdout=-1, stderr=-3, process_group=0)).pid")
        lab.wait_for(lambda: lab.run(HOME, f"pgrep -g {shell} -x sleep").stdout, "home shows all")
        with stalled(lab, HOME, shell):
            lab.run(HOME, f"kill -- -{shell}", check=True)
            lab.run("n2", ["pkill", "-xf", "sleep 603"], check=True)  # anything from home would wait for the signal
            lab.wait_for(lambda: lab.run(HOME, f"pgrep -c -g {shell} -x sh").stdout == "3\n", "the new child has a deputy")
        assert s.ask("select.select([p.stdout], [], [], 20)[0] and p.stdout.read(), p.wait()") == (b"", -15)
        assert (s.end(), s.last_words()) == (0, "")


def test_a_deputy_that_never_reports_causes_a_warning(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        shell, _ = start_script(lab, s)
        with stalled(lab, HOME, shell):
            lab.run(HOME, f"kill -- -{shell}", check=True)
            s.ask("p.stdout.read(), p.wait()")
        assert s.end() == 0 and "before its parent" in s.last_words()


def test_a_signal_during_a_move_reaches_the_shell_first_and_a_child_without_a_deputy(lab: Any, faults: Faults) -> None:
    with servant(lab) as s:
        s.move("n2")
        shell, children = start_script(lab, s)
        with stalled(lab, HOME, s.pid):  # so it cannot fork a deputy
            s.do(f"young = subprocess.Popen(['sleep', '602'], process_group={shell})")
            with moving(faults, s, "n2", "after_dump"):
                lab.run(HOME, ["kill", "-ALRM", *children, str(shell)], check=True)
            assert s.ask("p.stdout.read(), p.wait(), young.wait()") == (b"", -14, -14)


@pytest.mark.parametrize(("to_group", "output"), [(True, b""), (False, b"went on\n")], ids=["group", "shell"])
def test_the_command_that_a_script_has_just_started(lab: Any, to_group: bool, output: bytes) -> None:
    script = "sleep 2.5; read line; sh -c 'echo; sleep 1; echo went on'; :"
    with servant(lab) as home:
        pid = home.ask(f"(p := subprocess.Popen(['mosrun', '-N', 'n2', 'sh', '-c', {script!r}], stdin=-1, stdout=-1, process_group=0)).pid")
        lab.run(HOME, f"sleep 2.5; for i in $(seq 500); do pgrep -g {pid} mig-deputy && break; sleep 0.02; done")
        home.do(f"p.stdin.close(); p.stdout.readline(); os.kill({-pid if to_group else pid}, signal.SIGTERM)")
        assert home.ask("p.stdout.read(), p.wait()") == (output, -15)
