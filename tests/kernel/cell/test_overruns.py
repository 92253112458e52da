"""A flood of calls that overwrites the record of another one hides nothing, or is reported."""

from __future__ import annotations

import asyncio
import contextlib
import math
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from mig.agent.children.signal_gap import SignalGap
from mig.cell.children.direct_signals import DirectSignals
from mig.cell.children.parent_death import DeathSignals
from mig.cell.children.probes import PidProbes
from mig.messages.children import ParentDeathSignal, Probed
from mig.pids.ranges import singles
from tests.support.traced_cgroup import group

FIRST = 4_190_000
__all__ = ["group"]  # fixtures

PRELUDE = "import ctypes, os; os.sched_setaffinity(0, [min(os.sched_getaffinity(0))]); libc = ctypes.CDLL(None)"


def run_in(group: Path, code: str) -> int:
    """Run Python code on one CPU, and return the PID that it has had."""
    command = ["sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$@"', "sh", sys.executable, "-Sc", f"{PRELUDE}\n{code}"]
    with subprocess.Popen(command) as p:
        assert p.wait() == 0
    return p.pid


@pytest.mark.parametrize("runs", [100, 500])
def test_a_probe_before_a_flood_for_own_pids(group: Path, tmp_path: Path, runs: int) -> None:
    told: list[Any] = []
    own = range(FIRST, FIRST + 2 * runs, 2)

    async def tell(m: Any) -> None:
        told.append(m)

    with contextlib.closing(PidProbes(group, str(tmp_path), singles(own), tell, told.append)) as probes:
        run_in(group, f"[libc.kill(pid, 0) for pid in [{own[-1] - 1}, *[{own[-1]}, {-own[-1]}] * 1000]]")
        asyncio.run(probes.flush())
    (m,) = told
    assert m == Probed(pids=[own[-1] - 1]) if runs == 100 else "too many" in m.text


@pytest.mark.parametrize("others", [200, 2000])
def test_a_parent_death_signal_before_a_flood_of_them(group: Path, others: int) -> None:
    told: list[Any] = []

    async def tell(m: Any) -> None:
        told.append(m)

    async def report(signals: DeathSignals, guest: Any) -> None:
        reporting = asyncio.ensure_future(signals.report(guest, tell))
        while not (told or guest.warnings):
            await asyncio.sleep(0.01)
        reporting.cancel()

    with contextlib.closing(DeathSignals(group, told.append)) as signals:
        root = run_in(group, f"libc.prctl(1, 15); os.wait() if os.fork() else [libc.prctl(1, 0) for _ in range({others})]")
        asyncio.run(asyncio.wait_for(report(signals, guest := SimpleNamespace(pid=root, has_root=True, warnings=[])), 30))
    assert (told, len(guest.warnings)) == (([ParentDeathSignal(sig=15)], 0) if others == 200 else ([], 1))


@pytest.mark.parametrize("is_for_child", [False, True])
def test_a_signal_in_the_gap_before_a_flood(group: Path, is_for_child: bool) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, contextlib.closing(SignalGap([child.pid], 0)) as gap:
        flood = "0" if is_for_child else "os.getpid()"  # its own new group, which might have been the child's
        run_in(group, f"libc.kill({child.pid}, 28); os.setpgid(0, 0); [libc.kill({flood}, 23) for _ in range(2000)]")
        (warning,) = gap.warnings(lambda _: math.inf, is_at_home=False)
    assert warning.startswith("a signal may have missed" if is_for_child else "SIGWINCH may have missed")


@pytest.mark.parametrize(("is_root", "is_direct"), [(True, True), (True, False), (False, True)])
def test_a_signal_to_a_process_and_its_deputy_before_a_flood(group: Path, is_root: bool, is_direct: bool) -> None:
    delivered: list[bool] = []
    warnings: list[str] = []

    async def send(signals: DirectSignals, real: int, deputy: int) -> None:
        signals.start()
        if is_root:
            await signals.follow_root(real)
        kills = f"[libc.kill(pid, 28) for pid in {[real] * is_direct + [deputy]}]"
        sender = run_in(group, f"{kills}; [libc.kill(os.getpid(), 23) for _ in range(600)]")
        signals.forward(lambda: real, 28, sender, lambda: delivered.append(True))
        signals.flush()

    with contextlib.ExitStack() as stack:
        real, deputy = (stack.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE)).pid for _ in range(2))
        asyncio.run(send(stack.enter_context(contextlib.closing(DirectSignals(warnings.append))), real, deputy))
    if is_root:
        assert (len(delivered), warnings) == (0 if is_direct else 1, [])
    else:
        assert delivered and "may have reached it twice" in warnings[0]
