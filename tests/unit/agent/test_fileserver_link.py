"""The agent's side of the file server."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess

import pytest

from mig import spawn, timeouts, wire
from mig.agent.resources.fileserver_link import FileServerLink
from mig.homefs.guest import Guest
from mig.messages.file_server import AskLocks, AskMounts, GuestKnown, Listening, Locks, Mounts

FIRST, SECOND = (AskMounts(), Mounts), (AskLocks(), Locks)


@pytest.mark.parametrize("command", [["true"], ["sleep", "60"]])
def test_a_server_that_ended_by_itself_is_no_error_at_the_stop(command: list[str]) -> None:
    ours, theirs = socket.socketpair()
    with theirs:
        server = FileServerLink(subprocess.Popen(command), ours, socket.socket(), "127.0.0.1", 0)
        if command == ["true"]:
            os.waitid(os.P_PID, server.proc.pid, os.WEXITED | os.WNOWAIT)
        for _ in range(2):
            asyncio.run(server.stop())
        assert server.proc.returncode is not None


@pytest.mark.parametrize("how", ["cancelled", "too late"])
def test_an_answer_that_nobody_waits_for_any_more_is_not_the_next_one_s(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def talk() -> None:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        theirs.setblocking(False)
        server = FileServerLink(subprocess.Popen(["true"]), ours, socket.socket(), "127.0.0.1", 0)
        try:
            if how == "cancelled":
                asked = asyncio.create_task(server.ask(*FIRST))
                assert (await wire.arecv(theirs))["op"] == "mounts"
                asked.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await asked
            else:
                monkeypatch.setattr(timeouts.FILES_ANSWER, "seconds", 0.05)
                with pytest.raises(TimeoutError):
                    await server.ask(*FIRST)
                with pytest.raises(TimeoutError):
                    await server.ask(*FIRST)
                assert (await wire.arecv(theirs))["op"] == "mounts"
                monkeypatch.setattr(timeouts.FILES_ANSWER, "seconds", 10.0)
            asked = asyncio.create_task(server.ask(*SECOND))
            await asyncio.sleep(0)
            await wire.asend(theirs, op="mounts", mounts=[])
            assert (await wire.arecv(theirs))["op"] == "locks"
            await wire.asend(theirs, op="locks", locks=[{}])
            assert (await asked).locks == [{}]
            asked = asyncio.create_task(server.ask(*FIRST))
            await wire.arecv(theirs)
            theirs.close()
            with pytest.raises(EOFError):
                await asked
        finally:
            theirs.close()
            await server.stop()

    asyncio.run(talk())


def test_who_waits_for_an_answer_hears_of_the_end() -> None:
    async def talk() -> None:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        theirs.setblocking(False)
        with theirs:
            server = FileServerLink(subprocess.Popen(["true"]), ours, socket.socket(), "127.0.0.1", 0)
            asked = asyncio.create_task(server.ask(*FIRST))
            assert (await wire.arecv(theirs))["op"] == "mounts"
            await server.stop()
            with pytest.raises(EOFError):
                await asked

    asyncio.run(talk())


def test_a_server_in_the_place_of_a_killed_one_serves_the_same_tree(monkeypatch: pytest.MonkeyPatch) -> None:
    """That of a guard has not its own files there."""
    started: list[tuple[str, ...]] = []

    def start(module: str, *args: str, fds: object) -> subprocess.Popen[bytes]:
        started.append(args)
        control = socket.socket(fileno=os.dup(int(args[args.index("--control-fd") + 1])))
        for answer in (Listening(port=1), GuestKnown()):
            wire.send(control, **answer.to_map())
        controls.append(control)
        return subprocess.Popen(["true"])

    async def twice() -> None:
        first = await FileServerLink.start("127.0.0.1", b"token", {}, Guest(), 1, "/the/copy")
        for server in (first, await first.again(os.getpid())):
            await server.stop()

    controls: list[socket.socket] = []
    monkeypatch.setattr(spawn, "start", start)
    asyncio.run(twice())
    for control in controls:
        control.close()
    assert [args[args.index("--root") + 1 :] for args in started] == [("/the/copy", "--partial")] * 2
