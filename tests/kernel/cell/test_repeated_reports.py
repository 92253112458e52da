"""After a SIGCONT to a child, home hears of its state or of its exit."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
from unittest.mock import AsyncMock, Mock

import pytest

from mig.cell.children.reporter import ProcessReporter
from mig.messages.children import Pids
from mig.model import ProcessFacts
from mig.tasks import Tasks


@pytest.mark.parametrize("exits", [False, True])
def test_a_continued_child_is_reported_once(exits: bool) -> None:
    async def run(child: subprocess.Popen[bytes]) -> None:
        root, tell = os.getpid(), AsyncMock()
        members = [root, child.pid]
        guest = Mock(pid=root, pids=members.copy, numbers=lambda: {pid: pid for pid in members})
        facts = ProcessFacts(root, 0, "boot", "job", 0, 0, 1, root, root, 0, 0, [root], [root])
        with contextlib.closing(ProcessReporter(facts, Tasks())) as reporter:
            await reporter.reserve(Mock(talk=AsyncMock(return_value=Pids(first=1000, last=2000))))
            with reporter.for_cell():
                reporter.start(guest, tell, lambda: False, None)
            await reporter.flush()
            tell.reset_mock()
            reporter.signal_child(child.pid, signal.SIGCONT, 0, None)
            if exits:
                child.communicate()
                members.pop()
            await reporter.flush()
            await reporter.flush()
        tell.assert_called_once()
        report = tell.call_args.args[0]
        assert set(report.pids) == set(members) and [p["pid"] for p in report.changed] == members[1:]

    with subprocess.Popen(["sh", "-c", "echo; read line"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        asyncio.run(run(child))
