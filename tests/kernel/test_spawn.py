"""Helpers that are executed and helpers that are forked cannot tell the difference; and no helper runs of which nobody knows."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from omdiscd.guests.forkserver import ForkServer

from mig import timeouts
from mig.kernel import portable, procfs
from mig.kernel.ready import readable
from tests.support.waiting import some

SAYS = """
import json, os, signal, sys
def main():
    fds = sorted(int(f) for f in os.listdir("/proc/self/fd"))
    out = dict(argv=sys.argv, fds=[f for f in fds if os.path.exists(f"/proc/self/fd/{f}")], pid=os.getpid(), ppid=os.getppid(),
        stdin=os.readlink("/proc/self/fd/0"), sid=os.getsid(0), pgid=os.getpgid(0), cwd=os.getcwd(), mark=os.environ.get("MARK"),
        term=signal.getsignal(signal.SIGTERM) == signal.SIG_DFL, ended=sys.argv[2],
        title=open("/proc/self/cmdline", "rb").read().rstrip(b"\\0").split(b"\\0")[1:3] == [b"-m", b"says"])
    os.write(int(sys.argv[1]), json.dumps(out).encode())
    match sys.argv[2]:
        case "raise":
            raise ValueError("on purpose")
        case "exit":
            sys.exit("enough")
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "loop":
            import asyncio
            async def life():
                loop = asyncio.get_running_loop()
                loop.add_signal_handler(signal.SIGTERM, lambda: None)
                p = await asyncio.create_subprocess_exec("sh", "-c", "exit 5")
                return await p.wait()
            return asyncio.run(life())
    return 7
if __name__ == "__main__":
    sys.exit(main())
"""
PARENT = """
import asyncio, os, signal, socket, sys
from mig import spawn
spawn.prepared = sys.argv[1] == "fork"
if spawn.prepared:
    import says
async def life():
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, lambda: None)
    others = [socket.socketpair() for _ in range(20)]
    r, w = os.pipe()
    print("before", end="")
    p = spawn.start("says", str(w), sys.argv[2], fds=[w], own_group=True)
    os.close(w)
    said = os.read(r, 65536)
    await spawn.ended(p.pid)
    assert not os.read(r, 1), "nobody else has the pipe"
    print(f"|{said.decode()}|{p.wait()}|{p.poll()}|{p.pid}", flush=True)
asyncio.run(life())
"""

PREFORKS = """
import json, os, signal, socket, sys
from mig import spawn
from mig.kernel import procfs
import says
spawn.prepared = True
signal.signal(signal.SIGTERM, lambda *_: None)
spawn.prefork("says")
[waiting] = procfs.children(os.getpid())
if sys.argv[1] == "killed":
    os.kill(waiting, signal.SIGKILL)
    os.waitid(os.P_PID, waiting, os.WEXITED | os.WNOWAIT)
elif sys.argv[1] == "dismissed":
    spawn.dismiss()
os.environ["MARK"] = "set later"
r, w = os.pipe()
p = spawn.start("says", str(w), "return", fds=[w])
os.close(w)
print(json.dumps([json.loads(os.read(r, 65536)), w, p.wait(), p.pid == waiting, procfs.children(os.getpid())]))
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with the helper ``says``, on the path of what we start."""
    (tmp_path / "says.py").write_text(SAYS)
    (tmp_path / "parent.py").write_text(PARENT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    return tmp_path


ENDS = [("return", 7), ("raise", 1), ("exit", 1), ("kill", -9), ("loop", 5)]


@pytest.mark.parametrize(("end", "status"), some(ENDS, ("return", 7), ("kill", -9), others=pytest.mark.thorough))
def test_forked_as_executed(module: Path, end: str, status: int) -> None:
    seen = []
    for how in ("fork", "exec"):
        p = subprocess.run([sys.executable, module / "parent.py", how, end], capture_output=True, text=True)
        assert p.returncode == 0, p.stderr
        before, said, got, polled, pid = p.stdout.split("|")
        assert before == "before" and int(got) == int(polled) == status
        told = json.loads(said)
        assert told.pop("pid") == told.pop("pgid") == int(pid)
        assert told["argv"].pop(0).rpartition("/")[2].removesuffix(".py") == "says"
        told["fds"] = len(told["fds"])
        seen.append({k: v for k, v in told.items() if k not in ("ppid", "sid")})
        assert told["stdin"] == "/dev/null" and told["term"] and told["title"] and told["fds"] == 4
        assert ("on purpose" in p.stderr) == (end == "raise") and ("enough" in p.stderr) == (end == "exit")
    assert seen[0] == seen[1]


@pytest.mark.parametrize("fate", ["used", "killed", "dismissed"])
def test_a_preforked_helper_starts_like_another(module: Path, fate: str) -> None:
    p = subprocess.run([sys.executable, "-c", PREFORKS, fate, "room for the title" * 9], capture_output=True, text=True, check=True)
    said, fd, status, was_preforked, children_left = json.loads(p.stdout)
    assert (status, was_preforked, children_left) == (7, fate == "used", [])
    assert said["fds"] == [0, 1, 2, fd] and said["mark"] == "set later" and said["term"] and said["title"] and said["stdin"] == "/dev/null"


class Born:
    """A nursery in a loop of ours, and the statuses that it told."""

    def __init__(self) -> None:
        self.told: dict[int, int] = {}
        self.server = ForkServer(self.told.__setitem__)

    async def ready(self) -> None:
        self.server.begin()
        await self.until(lambda: self.server.ready)

    async def until(self, true: Callable[[], object]) -> None:
        async with asyncio.timeout(60):
            while not true():
                await asyncio.sleep(0.01)

    def fork(self, end: str, log: Path, env: dict[str, str] | None = None) -> tuple[int, int, int] | None:
        """A helper: its pid, pidfd, and what it says comes out of the third."""
        r, w = os.pipe()
        with open(log, "ab") as out:
            got = self.server.fork("says", [str(w), end], (w,), {**os.environ, **(env or {})}, out.fileno())
        os.close(w)
        if got is None:
            os.close(r)
            return None
        return *got, r


def with_nursery(life: Callable[[Born], Awaitable[None]]) -> None:
    async def go() -> None:
        b = Born()
        try:
            await life(b)
        finally:
            b.server.close()

    asyncio.run(go())


def test_a_helper_of_the_nursery(module: Path, tmp_path: Path) -> None:
    async def life(b: Born) -> None:
        assert b.fork("return", tmp_path / "log") is None, "not before it has imported everything"
        await b.ready()
        for end, status in (("raise", 1), ("return", 7)):
            got = b.fork(end, tmp_path / "log", {"MARK": "x"})
            assert got is not None
            pid, pidfd, r = got
            await b.until(lambda: pid in b.told)  # noqa: B023  # run in this turn
            said = json.loads(os.read(r, 65536))
            assert b.told[pid] == status and os.read(r, 1) == b""
            assert said["pid"] == said["sid"] == pid and said["ppid"] == b.server.pid and said["cwd"] == "/" and said["mark"] == "x"
            assert said["title"] and said["argv"][1] == str(said["fds"][3])
            with pytest.raises(ProcessLookupError):
                portable.pidfd_send_signal(pidfd, 0)
            os.close(pidfd)
            os.close(r)
        assert "on purpose" in (tmp_path / "log").read_text()

    with_nursery(life)


def test_a_fork_that_reads_a_pending_exit_report_keeps_the_server(module: Path, tmp_path: Path) -> None:
    (module / "sleeps.py").write_text("import time\ndef main(): time.sleep(1000)\n")

    async def life(b: Born) -> None:
        await b.ready()
        server = b.server.pid
        with open(tmp_path / "log", "ab") as out:
            first, pidfd = b.server.fork("sleeps", [], (), dict(os.environ), out.fileno())
            portable.pidfd_send_signal(pidfd, signal.SIGKILL)
            os.close(pidfd)
            readable(b.server._sock)
            await asyncio.sleep(0)  # the loop has queued the socket's reader behind this task
            _, pidfd = b.server.fork("sleeps", [], (), dict(os.environ), out.fileno())
        await b.until(lambda: first in b.told)
        portable.pidfd_send_signal(pidfd, signal.SIGKILL)
        os.close(pidfd)
        assert b.server.pid == server

    with_nursery(life)


def test_a_nursery_that_dies_is_replaced_and_its_helpers_live(module: Path, tmp_path: Path) -> None:
    (module / "sleeps.py").write_text("import time\ndef main(): time.sleep(1000)\n")

    async def life(b: Born) -> None:
        await b.ready()
        with open(tmp_path / "log", "ab") as out:
            got = b.server.fork("sleeps", [], (), dict(os.environ), out.fileno())
        assert got is not None
        pid, pidfd = got
        first = b.server.pid
        await b.until(lambda: b"sleeps" in procfs.cmdline(pid))
        os.kill(first, signal.SIGKILL)
        await b.until(lambda: b.server.pid != first)
        assert b.fork("return", tmp_path / "log") is None  # that starts the next
        await b.ready()
        after = b.fork("return", tmp_path / "log")
        assert after is not None and b.server.pid not in (0, first)
        os.close(after[1])
        os.close(after[2])
        assert procfs.state(pid) not in (None, "Z"), "a helper outlives its nursery"
        portable.pidfd_send_signal(pidfd, signal.SIGKILL)
        os.close(pidfd)

    with_nursery(life)


def test_a_nursery_that_hangs_starts_nothing_that_nobody_knows_of(module: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts.FORK, "seconds", 0.5)

    async def life(b: Born) -> None:
        await b.ready()
        first = b.server.pid
        os.kill(first, signal.SIGSTOP)
        r, w = os.pipe()
        with open(tmp_path / "log", "ab") as out:
            assert b.server.fork("says", [str(w), "return"], (w,), dict(os.environ), out.fileno()) is None
        os.close(w)
        assert os.read(r, 1) == b"", "it never ran"
        os.close(r)
        await b.ready()
        assert b.server.pid not in (0, first)

    with_nursery(life)


@pytest.mark.thorough
def test_it_ends_with_omdiscd(tmp_path: Path) -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        p = subprocess.Popen([sys.executable, "-m", "omdiscd.guests.forkserver", str(theirs.fileno())], pass_fds=[theirs.fileno()])
    assert json.loads(ours.recv(1000)) == {"ready": True}  # it imports when nobody else wants the CPU
    ours.close()
    assert p.wait() == 0
