"""A restartable sequence in which a process is caught is aborted, as by the kernel itself, and never gone on with unprotected."""

from __future__ import annotations

import os
from collections.abc import Callable

import pytest

from mig.deputy.convert import DeputyError, convert
from mig.kernel.ptrace import Tracee
from mig.memory import inject
from tests.guests.build import Guests
from tests.support.kernel.tracked_memory import Run, guests, patient_injector, run
from tests.support.waiting import some, until

__all__ = ["guests", "patient_injector", "run"]

pytestmark = pytest.mark.usefixtures("patient_injector")


def aborts(g: Run) -> int:
    return int(g.ask("?"))


def tracked(g: Run) -> None:
    """Writes begin to be tracked, and end."""
    got = inject.track({g.pid: [(0, 1 << 47)]})[g.pid]
    assert not isinstance(got, str), got
    os.close(got[0])


def rolled_back(g: Run) -> None:
    """It was to become a deputy, and did not."""

    def fail(step: str) -> None:
        if step == "ready":
            raise OSError("enough")

    with pytest.raises(DeputyError, match="it is as before"):
        convert(g.pid, hold=True, on_step=fail)


def parked(g: Run) -> None:
    """Without a call of its own: the registers are put back at once."""
    t = Tracee(g.pid)
    t.stop()
    t.begin()
    t.park()
    t.restore()
    t.detach()


@pytest.mark.parametrize("catch", some([(tracked,), (rolled_back,), (parked,)], (parked,), others=pytest.mark.thorough))
def test_it_is_aborted(guests: Guests, run: Callable[..., Run], catch: Callable[[Run], None]) -> None:
    """One that was forgotten in the middle of its sequence would never leave it."""
    g = run(guests.sequence)
    for _ in range(10):
        catch(g)
        before = aborts(g)
        until(lambda n=before: aborts(g) > n + 2, "an abort: the kernel does not know any more that it is in a sequence")
