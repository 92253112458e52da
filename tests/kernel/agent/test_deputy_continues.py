"""A deputy whose job is stopped and continued in quick succession."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

from mig.agent.deputy_handle import DeputyHandle
from mig.agent.deputy_link import DeputyLink
from mig.agent.signals import SignalForwarder
from mig.deputy import link
from mig.kernel import procfs
from mig.messages import home
from tests.support.kernel.deputy_lab import SLEEPER, Start, agent, built, ended, start
from tests.support.waiting import until

__all__ = ["built", "start"]


def test_it_starts_while_it_is_continued_again_and_again(start: Start) -> None:
    """As under cpulimit(1). Each SIGCONT stops a tracee, even one that comes during the previous stop."""
    for _ in range(3):
        t = start(SLEEPER)
        flood = f"import os, time\nfor _ in range(20000): os.kill({t.pid}, {signal.SIGCONT:d}); os.write(1, b'.'); time.sleep(0.0005)"
        with subprocess.Popen([sys.executable, "-Sc", flood], stdout=subprocess.PIPE) as sender:
            try:
                assert sender.stdout is not None and sender.stdout.read(1)
                deputy = t.convert()
                assert sender.poll() is None, "the conversion has waited for the end of the signals"
            finally:
                sender.kill()
        with agent(deputy) as a:
            a.exit(7 << 8)
            assert ended(t.process) == 7


def test_a_sigcont_does_not_merge_with_the_agent_s_own(start: Start) -> None:
    """The guest has stopped again, and would stay so. The freezer stands in for the deputy's wait for a CPU."""
    target, forwarded = start(SLEEPER), list[link.Signal]()
    converted = target.convert()

    async def test() -> None:
        deputy = DeputyLink(converted, forwarded.append, lambda: None)
        try:
            deputy.stop(signal.SIGSTOP)
            until(lambda: procfs.state(target.pid) == "T", "it is stopped")
            target.group.freeze()
            deputy.resume()
            subprocess.run(["sh", "-c", f"kill -CONT {target.pid}"], check=True)
            os.kill(target.pid, signal.SIGRTMIN)
            target.group.thaw()
            until(lambda: deputy.drain() or any(s.sig == signal.SIGRTMIN for s in forwarded), "all signals are reported")
            deputy.end(0)
        finally:
            deputy.close()

    asyncio.run(test())
    assert [s.sig for s in forwarded] == [signal.SIGCONT, signal.SIGRTMIN]
    assert ended(target.process) == 0


def test_a_stop_order_that_has_discarded_the_agent_s_sigcont_is_no_sigstop(start: Start) -> None:
    """Forwarded as one, it would stop a running job for good. A SIGSTOP in the freezer stands in for the deputy's late kill(2)."""
    target, sent = start(SLEEPER), list[home.Signal]()
    converted = target.convert()

    async def test() -> None:
        handle = DeputyHandle(target.pid, lambda s: None, lambda: None, lambda m: None, lambda: None)
        handle.adopt(converted)
        running = SimpleNamespace(life=SimpleNamespace(word="running", is_dumping=False))
        handle.stop(signal.SIGSTOP)
        until(handle.is_stopped, "it is stopped")
        target.group.freeze()
        handle.resume()
        os.kill(target.pid, signal.SIGSTOP)
        target.group.thaw()
        until(handle.is_stopped, "it is stopped again")
        watch = asyncio.ensure_future(SignalForwarder(running, sent.append, handle, None).watch_sigstop())
        try:
            await asyncio.to_thread(until, lambda: sent or "poll" in Path(f"/proc/{target.pid}/wchan").read_text(), "it is idle")
            assert not sent
            os.kill(target.pid, signal.SIGSTOP)
            await asyncio.to_thread(until, lambda: sent, "a real SIGSTOP is forwarded")
        finally:
            watch.cancel()
            await asyncio.wait([watch])
            handle.close()

    asyncio.run(test())
