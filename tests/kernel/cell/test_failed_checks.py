"""A keeper's service proxy or check that fails, or is out of room, does not do so silently."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import os
import resource
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from mig.cell.children.probes import PidProbes
from mig.cell.resources.call_warnings import CallWarnings
from mig.cell.resources.local_calls import record_seeks
from mig.cell.resources.proc_opens import ProcOpens
from mig.cell.resources.proxies import Proxies
from mig.cell.resources.services import Services
from mig.kernel import hierarchies, libc
from mig.messages.cell_queries import Answer, Offer
from mig.messages.children import Probed
from mig.pids.ranges import PidRange, singles


def own_cgroup() -> Path:
    return hierarchies.find(hierarchies.of(os.getpid())).path


def test_a_service_that_cannot_be_offered_or_reached(tmp_path: Path) -> None:
    told: list[Any] = []
    guest: Any = SimpleNamespace(pid=os.getpid(), warnings=[])

    async def tell(m: Any) -> None:
        told.append(m)

    async def connect(**_: Any) -> socket.socket:
        raise TimeoutError

    async def run() -> None:
        services, loop = Services(str(tmp_path), connect, Proxies([], "remote"), guest), asyncio.get_running_loop()
        await services.offer(Offer(id=1, number=1, kind=socket.SOCK_STREAM), tell)
        (tmp_path / ".cell").mkdir()
        await services.offer(Offer(id=2, number=1, kind=socket.SOCK_STREAM), tell)
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as s:
            s.connect(str(tmp_path / ".cell/1"))
            assert await loop.sock_recv(s, 1) == b""
        services.close()

    asyncio.run(run())
    assert told[1:] == [Answer(id=1, on=False), Answer(id=2, on=True)] and told[0].prints
    assert ["what it has sent is lost" in warning for warning in guest.warnings] == [True]


def test_a_filter_for_lookups_that_cannot_be_replaced(tmp_path: Path) -> None:
    calls, limits = CallWarnings("n2"), resource.getrlimit(resource.RLIMIT_NOFILE)
    calls.watch_processes(own_cgroup(), str(tmp_path), [PidRange(1, 99)])
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        calls.remove_own([50])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    warnings = calls.take()
    calls.close()
    assert any("Too many open files" in warning for warning in warnings)


def test_more_descriptors_than_a_filter_can_name() -> None:
    calls = record_seeks(own_cgroup(), range(600, 900), print)
    with open(__file__) as f:
        os.lseek(fd := fcntl.fcntl(f, fcntl.F_DUPFD, 800), 0, os.SEEK_CUR)
    seen = [call.values for call in calls.take()[0]]
    os.close(fd)
    calls.close()
    assert (fd, os.SEEK_CUR) in seen


def test_probes_for_own_pids_are_filtered_also_after_a_change_of_ranges(tmp_path: Path) -> None:
    told: list[Any] = []
    first = 4_194_000

    async def tell(m: Any) -> None:
        told.append(m)

    def probe(*pids: int) -> None:
        code = f"import ctypes, os; os.sched_setaffinity(0, [min(os.sched_getaffinity(0))]); [ctypes.CDLL(None).kill(p, 0) for p in {pids}]"
        subprocess.run(["sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$@"', "sh", sys.executable, "-Sc", code], check=True)

    async def run() -> None:
        with contextlib.closing(PidProbes(group, str(tmp_path), singles(range(first, first + 200, 2)), tell, told.append)) as probes:
            running = asyncio.ensure_future(probes.run())
            await asyncio.sleep(0)
            probe(first + 1)
            probes.add_own(PidRange(first + 200, first + 299))
            probes.remove_own([first + 250])
            probe(first + 250, *[first, first + 200, -first - 299] * 600)
            while not told:
                await asyncio.sleep(0.01)
            probe(*[first + 198] * 600)  # the first filter has no room for it
            await probes.flush()
            running.cancel()

    (group := own_cgroup() / f"probes-{os.getpid()}").mkdir()
    try:
        asyncio.run(asyncio.wait_for(run(), 60))
    finally:
        group.rmdir()
    assert told == [Probed(pids=[first + 1, first + 250])]


def test_more_opens_in_proc_than_the_kernel_queues(tmp_path: Path) -> None:
    failures = []
    libc.mount("tmpfs", tmp_path, "tmpfs")
    try:
        with contextlib.closing(ProcOpens(failures.append)) as opens:
            opens.start(str(tmp_path))
            opens.record_opens(True)
            for n in range(int(Path("/proc/sys/fs/fanotify/max_queued_events").read_text()) + 1):
                os.close(os.open(tmp_path / str(n), os.O_CREAT))
            opens.update()
    finally:
        libc.umount2(tmp_path, libc.MNT_DETACH)
    assert [e.errno for e in failures] == [errno.ENOBUFS]
