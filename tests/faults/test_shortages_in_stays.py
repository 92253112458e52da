"""A node lacks descriptors or PIDs during a stay: what the guest does then is right or fails with a warning, and works later."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable
from typing import NamedTuple

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.shortages import Illness, no_descriptors, no_pids
from tests.support.lab.helpers import Servant, servant
from tests.support.waiting import some

ILL_S = 2.5
"""Seconds in which each periodic task of a helper has had its turn."""
PRELUDE = """
name, got = f"/var/tmp/ill-{os.getpid()}", []
signal.signal(signal.SIGUSR1, lambda *_: got.append(1))
def attempt(expression):
    try: return eval(expression)
    except OSError: return "failed"
def signalled():
    while not got: time.sleep(0.01)
    return got.pop()
def child():
    threading.Thread(target=(sleeper := subprocess.Popen(["sleep", "600"], stdout=-3, stderr=-3)).wait).start()
    return sleeper.pid
def listen():
    global server
    return (server := socket.create_server(("127.0.0.1", 0))).getsockname()[1]
def ask(family, address):
    with socket.socket(family) as s:
        s.connect(address)
        return s.recv(9)
def write():
    with open(name, "w") as f:
        fcntl.flock(f, fcntl.LOCK_EX)
        f.write("written")
    return open(name).read()
"""
SERVERS = """
def serve(s):
    while True:
        with s.accept()[0] as c: c.send(b"served")
path = f"/var/tmp/service-{os.getpid()}"
servers = socket.create_server(path, family=socket.AF_UNIX), socket.create_server(("127.0.0.1", 0))
for s in servers: threading.Thread(target=serve, args=[s], daemon=True).start()
"""


class Activity(NamedTuple):
    expression: str
    is_right: Callable[[object], object]
    before: Callable[[Servant], object] = lambda _: None


def activities(lab: LabUnderTest, at_home: Servant) -> dict[str, Activity]:
    at_home.do(SERVERS)
    path, port = at_home.ask("path, servers[1].getsockname()[1]")

    def is_child(pid: object) -> bool:
        lab.wait_for(lab.path(HOME, f"/proc/{pid}").exists, "the child has a deputy")
        at_home.ask(f"os.kill({pid}, signal.SIGTERM)")
        return True

    def is_reachable(port: object) -> bool:
        lab.wait_for(lambda: not at_home.ask(f"socket.socket().connect_ex(('127.0.0.1', {port}))"), "home reaches the guest's port")
        return True

    return {
        "signal": Activity("signalled()", bool, lambda guest: guest.running.kill(signal.SIGUSR1)),
        "child": Activity("child()", is_child),
        "port": Activity("listen()", is_reachable),
        "service": Activity(f"ask(socket.AF_UNIX, {path!r})", lambda got: got == b"served"),
        "connection": Activity(f"ask(socket.AF_INET, ('127.0.0.1', {port}))", lambda got: got == b"served"),
        "file": Activity("write()", lambda got: got == "written"),
    }


CASES = [(ill, node) for ill in (no_descriptors, no_pids) for node in (HOME, "n2")]


@pytest.mark.parametrize(("ill", "node"), some(CASES, *CASES[:2]))
@pytest.mark.thorough
def test_the_guest_goes_on(lab: LabUnderTest, ill: Illness, node: str) -> None:
    with contextlib.ExitStack() as stack:
        cases = activities(lab, stack.enter_context(servant(lab)))
        guests = {name: stack.enter_context(servant(lab)) for name in (*cases, "exit")}
        for guest in guests.values():
            guest.do(PRELUDE)
            guest.move("n2")
        with ill(lab, node):
            for name, case in cases.items():
                case.before(guests[name])
                guests[name].begin(f"attempt({case.expression!r})")
            guests["exit"].begin("os._exit(3)")
            time.sleep(ILL_S)
        said = {"exit": guests["exit"].last_words()}
        assert guests["exit"].wait() == 3
        for name, case in cases.items():
            guest = guests[name]
            has_failed = (first := guest.answer()) == "failed"
            assert has_failed or case.is_right(first), name
            case.before(guest)
            assert case.is_right(guest.ask(case.expression)), name
            status, said[name] = guest.end(), guest.last_words()
            assert status == 0 and ("mosrun: " in said[name] or not has_failed), name
    if ill is no_descriptors:
        assert f"on {node}, a helper has had an error (too many files are open)" in said["child"]


@pytest.mark.parametrize(("spare",), some([(1,), (2,), (3,), (4,)], (1,)))
@pytest.mark.thorough
def test_a_connection_to_a_service_waits_for_the_rest_of_its_descriptors(lab: LabUnderTest, spare: int) -> None:
    with servant(lab) as at_home, servant(lab) as guest:
        expression = activities(lab, at_home)["service"].expression
        guest.do(PRELUDE)
        guest.move("n2")
        assert guest.ask(expression) == b"served"
        with no_descriptors(lab, HOME, but=spare):
            guest.begin(expression)
            time.sleep(ILL_S)
        assert guest.answer() == b"served"


@pytest.mark.thorough
def test_a_root_that_exits_before_its_child_gets_the_warning(lab: LabUnderTest) -> None:
    with servant(lab) as guest:
        guest.move("n2")
        child = guest.ask("subprocess.Popen(['sleep', '600'], stdin=-3, stdout=-3, stderr=-3).pid")
        with no_descriptors(lab, HOME):
            time.sleep(ILL_S)
        guest.begin("os._exit(0)")
        assert guest.wait() == 0
        lab.signal(HOME, child, signal.SIGTERM)
        assert f"python3 ({guest.pid}): on {HOME}, a helper has had an error" in guest.last_words()
