"""Labs for tests: ``lab``, three nodes that the tests of a tier share and that each test finds whole; ``own_lab`` for one of your own."""

from __future__ import annotations

import contextlib
import itertools
import os
import selectors
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import pexpect
import pytest
from omtools import mosps
from omtools.client import Client
from omtools.moslab import enter, init, power, ready
from omtools.moslab import lab as labs

from mig.errors import MigError
from tests.support.outcome import FAILED
from tests.support.waiting import PATIENCE, until

SETTLED = 2.5
"""Seconds in which a probe, the indirect ones after it, and their refutation are over."""
MOSLAB = str(Path(sys.prefix) / "bin" / "moslab")
Command = str | Sequence[str]


def argv_of(command: Command) -> list[str]:
    """A string is a line for bash, a sequence is taken as it is."""
    return ["bash", "-c", command] if isinstance(command, str) else list(command)


def litter() -> list[Path]:
    """What others have put into the machine's temporary directories, where tests make files of short names."""
    ours = Path(tempfile.gettempdir()).resolve()
    found = [p for directory in ("/tmp", "/var/tmp") for p in Path(directory).iterdir()]
    of_tests = "pytest-of-", "mig-pytest-", "mig-installed-", "mig-programs-"
    return [p for p in found if not p.name.startswith(of_tests) and not ours.is_relative_to(p)]


class LabUnderTest:
    """A lab with what tests do in it.  Nodes are named n1…nN; pids are those that the node sees."""

    def __init__(self, name: str, *up: str, nodes: int = 3) -> None:
        self.name = name
        self.user = 0
        self.spawned: list[tuple[str, int]] = []
        self.sessions: list[Any] = []
        self.undecided: set[str] = set()
        """The nodes on which :meth:`kill_survivors` has left the agent of a dead deputy, which may still find a successor."""
        self._up = (str(nodes), *up)
        self._start()

    def _start(self) -> None:
        self.moslab("up", *self._up, *(f"--hide={path}" for path in litter()), check=True)
        self.lab = labs.load(self.name)

    # -- moslab itself

    def moslab(self, *args: str, check: bool = False, **kwargs: Any) -> subprocess.CompletedProcess[str]:
        """The command line, with --lab."""
        r = subprocess.run([MOSLAB, "--lab", self.name, *args], capture_output=True, text=True, timeout=PATIENCE, **kwargs)
        assert not check or r.returncode == 0, f"moslab {' '.join(args)}: {r.returncode}\n{r.stdout}{r.stderr}"
        return r

    def kill(self, node: str) -> None:
        """Power loss."""
        power.kill(self.lab, self.lab.node(node))

    def start(self, node: str) -> None:
        """The next boot."""
        self.moslab("start", node, check=True)

    def cut(self, node: str) -> None:
        """The link loses everything."""
        power.cut(self.lab, self.lab.node(node))

    def heal(self, node: str) -> None:
        """The link is whole again."""
        power.heal(self.lab, self.lab.node(node))

    def restart_daemon(self, node: str) -> None:
        """End omdiscd if it runs, start it, wait until it sees the others."""
        enter.start_daemon(self.lab, self.lab.node(node))
        ready.wait_for_restarted(self.lab, self.lab.node(node))

    def ask(self, node: str, op: str, **args: Any) -> dict[str, Any]:
        """What the node's omdiscd answers on its control socket: what the tools print, without starting one."""
        with Client(ready.tree(self.lab, self.lab.node(node)) / ready.CONTROL) as client:
            return client.call(op, **args)

    def guests(self, node: str) -> list[dict[str, Any]]:
        """The rows of ``mosps -a --json``."""
        return [mosps.row(g) for g in self.ask(node, "guests", all=True)["guests"]]

    def events(self, node: str, *, after: float = 0.0, **wanted: Any) -> list[dict[str, Any]]:
        """Those of ``mosctl events`` that have all these values and are later than the wall time ``after``, the latest last.

        A shared lab has those of earlier tests, and drops the oldest, so their number does not tell which are new.
        """
        return [e for e in self.ask(node, "events", since=after)["events"] if all(e.get(k) == v for k, v in wanted.items())]

    def daemon_pid(self, node: str) -> int:
        """Of the node's omdiscd, as the node sees it; 0 when it does not run."""
        return enter.daemon_pid(self.lab, self.lab.node(node))

    def let_move(self, freely: bool) -> None:
        """Whether the nodes move processes by themselves.  A switch lasts until the node's next boot, so it is looked at each time."""
        for n in self.lab.nodes:
            switches = self.path(n.name, "/run/mig/switches.json")
            if (switches.exists() and '"stay": true' in switches.read_text()) == freely:
                self.ask(n.name, "switch", name="stay", on=not freely)

    def admit_as_real(self, real: bool) -> None:
        """Whether the nodes take in what real ones do by default, which is nothing of root's."""
        want = f"allow_root_guests = {str(not real).lower()}"
        for n in self.lab.nodes:
            if not power.is_on(self.lab, n):
                continue
            config = self.path(n.name, "/etc/mig/omdiscd.toml")
            lines = config.read_text().splitlines()
            if want not in lines:
                config.write_text("\n".join([want if line.startswith("allow_root_guests") else line for line in lines]) + "\n")
                if self.daemon_pid(n.name):
                    self.ask(n.name, "reload")

    def down(self) -> None:
        """End the sessions, remove the lab."""
        for session in self.sessions:
            session.close(force=True)
        self.moslab("down", check=True)

    # -- processes

    def run(
        self,
        node: str,
        command: Command,
        uid: int | None = None,
        *,
        input: str | bytes = "",
        timeout: float = PATIENCE,
        env: dict[str, str] | None = None,
        cwd: str = "/",
        check: bool = False,
    ) -> subprocess.CompletedProcess[str]:
        """Run to the end with pipes for the three descriptors; returncode as in ``$?`` (128 + signal).  Text is UTF-8."""
        argv = argv_of(command)
        pipes = [os.pipe() for _ in range(3)]
        theirs = [pipes[0][0], pipes[1][1], pipes[2][1]]
        ours = [pipes[0][1], pipes[1][0], pipes[2][0]]
        try:
            running = enter.Running(
                self.lab,
                self.lab.node(node),
                argv,
                user=str(uid or 0),
                stdio=theirs,
                env={**enter.environment(), **(env or {})},
                cwd=cwd,
            )
        except enter.CannotStart as e:
            for fd in ours:
                os.close(fd)
            return subprocess.CompletedProcess(argv, e.exit_status, "", e.message)
        finally:
            for fd in theirs:
                os.close(fd)
        try:
            out, err = self._communicate(ours, input.encode() if isinstance(input, str) else input, time.monotonic() + timeout, argv)
            r = subprocess.CompletedProcess(
                argv, enter.exit_status(running.wait()), out.decode(errors="replace"), err.decode(errors="replace")
            )
        finally:
            running.close()
        assert not check or r.returncode == 0, f"{argv} in {node}: {r.returncode}\n{r.stdout}{r.stderr}"
        return r

    @staticmethod
    def _communicate(fds: list[int], data: bytes, deadline: float, argv: list[str]) -> tuple[bytes, bytes]:
        """Feed and read until both outputs end; closes the descriptors."""
        stdin, stdout, stderr = fds
        results = {stdout: bytearray(), stderr: bytearray()}
        os.set_blocking(stdin, False)
        with selectors.DefaultSelector() as selector:
            for fd in results:
                selector.register(fd, selectors.EVENT_READ)
            selector.register(stdin, selectors.EVENT_WRITE)
            try:
                while selector.get_map():
                    for key, _ in selector.select(max(0.0, deadline - time.monotonic())):
                        if key.fd == stdin:
                            try:
                                data = data[os.write(stdin, data) :] if data else b""
                            except BrokenPipeError:
                                data = b""
                            if data:
                                continue
                        else:
                            got = os.read(key.fd, 1 << 16)
                            results[key.fd] += got
                            if got:
                                continue
                        selector.unregister(key.fd)
                        os.close(key.fd)
                    if time.monotonic() > deadline:
                        raise subprocess.TimeoutExpired(argv, 0, bytes(results[stdout]), bytes(results[stderr]))
            finally:
                for key in list(selector.get_map().values()):
                    os.close(key.fd)
        return bytes(results[stdout]), bytes(results[stderr])

    def spawn(self, node: str, command: Command, uid: int | None = None, *, cwd: str = "/") -> int:
        """Start detached, as :attr:`user` if nobody is named; returns its pid.  It is killed at the end of the test if it is still there.
        See :meth:`output`."""
        pid = enter.spawn(self.lab, self.lab.node(node), argv_of(command), user=str(self.user if uid is None else uid), cwd=cwd)
        self.spawned.append((node, pid))
        return pid

    def output(self, node: str, pid: int) -> str:
        """What a spawned process has written so far, stdout and stderr together."""
        return self.path(node, f"{init.STATE}/out/{pid}").read_text()

    def pty(
        self, node: str, command: Command = ("bash", "-i"), uid: int | None = None, *, env: dict[str, str] | None = None, **kwargs: Any
    ) -> Any:
        """An interactive session (``pexpect.spawn``) of :attr:`user` on a terminal of the node; closed at the end of the test."""
        args = ["--lab", self.name, "run", node, "-u", str(self.user if uid is None else uid), "--", *argv_of(command)]
        environment = {**os.environ, "PS1": "$ ", "TERM": "dumb", **(env or {})}
        session = pexpect.spawn(MOSLAB, args, encoding="utf-8", timeout=PATIENCE, env=environment, cwd="/", **kwargs)
        self.sessions.append(session)
        return session

    def signal(self, node: str, pid: int, number: int) -> None:
        """Send a signal from a shell in the node; no error when the process is gone."""
        self.run(node, f"kill -{int(number)} {pid} 2>/dev/null")

    def alive(self, node: str, pid: int) -> bool:
        """Whether there is such a process, zombies apart."""
        try:
            stat = self.path(node, f"/proc/{pid}/stat").read_text(errors="replace")
        except (FileNotFoundError, ProcessLookupError):
            return False
        return stat.rpartition(")")[2].split()[0] not in "ZX"

    def children(self, node: str, pid: int) -> list[int]:
        """Pids of the children of a process."""
        r = self.run(node, ["ps", "-o", "pid=", "--ppid", str(pid)])
        return [int(p) for p in r.stdout.split()]

    # -- files

    def path(self, node: str, path: str) -> Path:
        """A file of the node as the machine reaches it; links to absolute paths lead astray."""
        return ready.tree(self.lab, self.lab.node(node)) / path.lstrip("/")

    # -- time

    wait_for = staticmethod(until)

    # -- between tests

    def kill_survivors(self, node: str, killed: Collection[int] = ()) -> None:
        """Kill the guests of the node whose root has exited. Where a root's deputy is dead or ``killed``, wait for its successor."""

        def comm(pid: str) -> str:
            try:
                return self.path(node, f"/proc/{pid}/comm").read_text(errors="replace").strip()
            except (FileNotFoundError, ProcessLookupError):
                return ""

        def has_child_deputies() -> bool:
            for pid in filter(str.isdigit, os.listdir(self.path(node, "/proc"))):
                with contextlib.suppress(OSError):  # it exits
                    is_deputy = self.path(node, f"/proc/{pid}/exe").readlink().name == "deputy"  # a guest's environ could block
                    if is_deputy and b"\0CHILD=1\0" in self.path(node, f"/proc/{pid}/environ").read_bytes():
                        return True
            return False

        def are_gone() -> bool:
            pids = [socket.stem for socket in self.path(node, "/run/mig/agents").glob("*.sock")]
            for pid in (successors := [pid for pid in pids if comm(pid) == "mig-deputy"]):
                self.signal(node, int(pid), signal.SIGKILL)
            is_undecided = any(int(pid) in killed or not self.alive(node, int(pid)) for pid in pids)
            self.undecided = self.undecided | {node} if is_undecided else self.undecided - {node}
            return not ((successors or is_undecided) and has_child_deputies())

        with contextlib.suppress(AssertionError):  # the socket of a killed agent stays while omdiscd is down
            until(are_gone, timeout=30)

    def kill_late_survivors(self) -> None:
        """Kill those that :meth:`kill_survivors` has missed, because their deputies appeared just after their root's was killed."""
        for node in self.undecided:
            if power.is_on(self.lab, self.lab.node(node)):
                self.kill_survivors(node)

    def wait_for_ended_guests(self, node: str) -> None:
        """Wait until the node lists no guest whose deputy has exited: it shows one as running until its agent has cleaned up."""

        def are_gone() -> bool:
            return all(self.alive(node, g["pid"]) for g in self.guests(node) if g["home"] == node and g["state"] == "running")

        with contextlib.suppress(AssertionError):  # an agent waits longer for a host that the test has killed
            until(are_gone, timeout=10)

    def make_whole(self) -> None:
        """Undo what a test did: its processes, faults, dead or cut nodes, dead daemons."""
        for session in self.sessions:
            session.close(force=True)
        self.sessions.clear()
        for node, pid in self.spawned:
            if power.is_on(self.lab, self.lab.node(node)) and self.alive(node, pid):
                self.signal(node, pid, signal.SIGKILL)
        spawned = self.spawned.copy()
        self.spawned.clear()
        broken = False
        for n in self.lab.nodes:
            if not power.is_on(self.lab, n):
                self.start(n.name)
                broken = True
                continue
            if self.lab.cut_file(n).exists():
                self.heal(n.name)
                broken = True
            for point in self.path(n.name, "/run/mig/faults").glob("*"):
                point.unlink(missing_ok=True)
            if not self.daemon_pid(n.name):
                self.restart_daemon(n.name)
                broken = True
            self.kill_survivors(n.name, [pid for node, pid in spawned if node == n.name])
        ready.wait(self.lab, self.lab.nodes)
        for n in self.lab.nodes:
            self.wait_for_ended_guests(n.name)
        self.kill_late_survivors()
        self.undecided = set()
        if broken:
            # what a short failure left may be noticed only now: a probe that was under way makes a living node suspect for a moment
            time.sleep(SETTLED)
            ready.wait(self.lab, self.lab.nodes)

    def print_logs(self) -> None:
        """What each omdiscd said at last, for the report of a failed test."""
        for node in self.lab.nodes:
            with contextlib.suppress(MigError, OSError):  # it is off
                print(f"--- {node.name}", *ready.log_end(self.lab, node, 30), sep="\n", file=sys.stderr)

    def make_anew(self) -> None:
        """End all that runs in it, and start another one, whose nodes nothing of this can disturb."""
        try:
            self.down()
        finally:
            self.name = make_name()
            self.sessions.clear()
            self.spawned.clear()
            self._start()


_numbers = itertools.count()


def make_name() -> str:
    """A lab name that no other test run has."""
    return f"t{os.getpid()}-{next(_numbers)}"


_SHARED = pytest.StashKey[LabUnderTest]()


@pytest.fixture(scope="module")
def shared_lab(request: pytest.FixtureRequest) -> LabUnderTest:
    """The lab behind :func:`lab`; tests use that. It lasts until the run leaves the tier's directory, for which pytest has no scope."""
    tier = request.node.parent
    if _SHARED not in tier.stash:
        name = make_name()
        try:
            made = tier.stash[_SHARED] = LabUnderTest(name)
        except BaseException:
            subprocess.run([MOSLAB, "--lab", name, "down"], check=True)
            raise

        def remove() -> None:
            del tier.stash[_SHARED]
            made.down()

        tier.addfinalizer(remove)
    return tier.stash[_SHARED]


LIVELY = {
    "test_adaptive_pool", "test_chaos", "test_company", "test_economy", "test_economy_mix", "test_moslab", "test_mosrun",
    "test_step_starts",
}  # fmt: skip
"""Modules in whose tests processes move by themselves; elsewhere a guest that talks much would be drawn home in the middle of a test."""
AS_ROOT = {"test_bad_input", "test_docs_sessions", "test_moslab", "test_shared_files"}
"""Modules whose processes are root's, and whose nodes admit them.  All others spawn an ordinary user's, under the default admission.
:func:`helpers.migrate` sets the admission that suits the owner of the process."""


def _module(request: pytest.FixtureRequest) -> str:
    return request.module.__name__.rpartition(".")[2]


def _is_ordinary(request: pytest.FixtureRequest) -> bool:
    return _module(request) not in AS_ROOT


def _admit(lab: LabUnderTest, request: pytest.FixtureRequest) -> None:
    ordinary = _is_ordinary(request)
    lab.admit_as_real(ordinary)
    lab.user = 1000 if ordinary else 0


@pytest.fixture
def lab(request: pytest.FixtureRequest, shared_lab: LabUnderTest) -> Iterator[LabUnderTest]:
    """Three nodes with running daemons that see each other."""
    shared_lab.let_move(_module(request) in LIVELY)
    _admit(shared_lab, request)
    yield shared_lab
    if FAILED in request.node.stash:  # it broke off in the middle, and what it left must fail no other
        shared_lab.print_logs()
        shared_lab.make_anew()
        return
    try:
        shared_lab.make_whole()
    except MigError as e:
        shared_lab.make_anew()
        pytest.fail(f"the test left a lab that could not be made whole: {e.lines()}")


@pytest.fixture(scope="module")
def bare_lab() -> Iterator[LabUnderTest]:
    """Two nodes for tests of a module that need no daemon: nobody waits for one."""
    made = LabUnderTest(make_name(), "--no-wait", nodes=2)
    yield made
    made.down()


@pytest.fixture
def own_lab(request: pytest.FixtureRequest) -> Iterator[Callable[..., LabUnderTest]]:
    """Make labs for this test alone: ``own_lab("--set", "auto=all", nodes=2)``; they end with it.

    The balancer runs only in the modules of :data:`LIVELY`, or as a setting of ``auto`` says.
    """
    names: list[str] = []
    made: list[LabUnderTest] = []

    def make(*up: str, nodes: int = 3) -> LabUnderTest:
        names.append(make_name())
        made.append(LabUnderTest(names[-1], *up, nodes=nodes))
        if "--no-wait" not in up and _is_ordinary(request):
            _admit(made[-1], request)
        if "--no-wait" not in up and _module(request) not in LIVELY and not any("auto=" in word for word in up):
            made[-1].let_move(False)
        return made[-1]

    yield make
    for m in made:
        if FAILED in request.node.stash:
            m.print_logs()
        m.down()
    for name in names[len(made) :]:
        subprocess.run([MOSLAB, "--lab", name, "down"], check=True)
