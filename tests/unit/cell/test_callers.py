"""A guest thread that waits for the keeper's answer gets one, whatever goes wrong."""

from __future__ import annotations

import os

from mig import eventloop, losses
from mig.cell.resources import callers
from mig.cell.resources.tracers import Tracers
from mig.homefs.callers import LOCKED_DIRECTORY
from mig.messages.cell_queries import Answer, Caller


def test_an_unexpected_error_is_answered_and_reported():
    class Guest:
        def pids(self):
            raise OSError(24, os.strerror(24))

    told = []

    async def tell(m):
        told.append(m)

    eventloop.run(callers.answer(Guest(), Caller(id=7, what=LOCKED_DIRECTORY, tid=1, ino=1), tell, Tracers("n2")))
    assert told == [Answer(id=7, on=False)]
    assert [loss for loss in losses.take() if "Too many open files" in loss]
