"""The agent's side of checkpoints: an answer is for the one that asked."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from mig.agent.lifecycle import Exited, Life
from mig.agent.recovery.checkpoints import Checkpoints
from mig.agent.resources.sssd_connections import SssdConnections
from mig.checkpoints import disk
from mig.errors import MigError, MoveFailed
from mig.inspect.facts import gather
from mig.kernel import pidfd
from mig.messages import departure
from mig.messages.file_server import ListFiles, TrackFiles


class Guest:
    """One whose keeper notes what it is told, and whose file server confirms a mark when :attr:`answers` is set."""

    def __init__(self) -> None:
        self.told: list[Any] = []
        self.answers = asyncio.Event()
        self.who, self.facts = pidfd.identity(os.getpid()), gather(os.getpid())
        self.name, self.life = "guest", Life(epoch=1, keepers=frozenset({1}))
        self.row: Any = SimpleNamespace(where="n2", rss=0)
        self.node: Any = None
        listener = SimpleNamespace(take=lambda *_: None, wait_for=lambda *_: asyncio.Event().wait())
        self.keepers: Any = SimpleNamespace(current=self, listener=listener)
        self.requests: Any = SimpleNamespace(build=lambda *_: {})
        externals = SimpleNamespace(mark=lambda number: None, files=dict, sssd=SssdConnections())
        self.resources: Any = SimpleNamespace(files=SimpleNamespace(ask=self._ask), externals=externals, clock_offset=(0, 0))
        self.resources.shared_unlinked = lambda: asyncio.sleep(0, [])

    async def _ask(self, question: Any, *_: Any, **__: Any) -> Any:
        if not isinstance(question, TrackFiles | ListFiles):
            await self.answers.wait()
        return SimpleNamespace(files=[], unwritten=b"")

    async def send(self, m: Any) -> None:
        self.told.append(m)


def test_a_late_mark_is_no_answer_for_the_next_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "DIRECTORY", tmp_path)

    async def save() -> None:
        guest: Any = Guest()
        checkpoints = Checkpoints(guest, guest.keepers, guest.resources, guest.requests)

        async def begun(number: int) -> asyncio.Task[Any]:
            task = asyncio.create_task(checkpoints.take())
            while not guest.told:
                assert not task.done(), task.exception()
                await asyncio.sleep(0)
            assert guest.told.pop().number == number
            return task

        first = await begun(1)
        mark = asyncio.create_task(checkpoints.mark(guest, 1, None))
        await asyncio.sleep(0)
        checkpoints.on_saved(departure.Saved(number=1, error=MoveFailed("home does not answer").to_wire()))
        with pytest.raises(MigError):
            await first
        second = await begun(2)
        guest.answers.set()
        await mark
        assert not guest.told
        await checkpoints.mark(guest, 2, None)
        assert isinstance(guest.told.pop(), departure.Marked)
        checkpoints.on_keeper_lost()
        with pytest.raises(MigError):
            await second

    asyncio.run(save())


def test_none_is_begun_of_a_guest_that_has_just_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "DIRECTORY", tmp_path)
    guest: Any = Guest()
    checkpoints = Checkpoints(guest, guest.keepers, guest.resources, guest.requests)
    guest.life, _ = guest.life.handle(Exited(1, 0), has_checkpoint=False)
    with pytest.raises(MigError, match="has ended"):
        asyncio.run(checkpoints.take())
    assert not os.listdir(tmp_path)
