"""What this node advertises besides its load: kernel, CPU, CRIU features, swap and pressure."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import platform
import re
import struct
import sys
import time
from pathlib import Path

from mig import paths
from mig.cpu import features as cpu_features
from mig.criu import features
from mig.model import NodeInfo
from mig.tasks import beat
from omdiscd.load.resources import own_cgroup

_ASK = "import json; from mig.criu import features; print(json.dumps(features.probe().to_map()))"
_REPROBE_S = 30.0
"""Seconds before a CRIU that did not work is probed again; it may have been installed meanwhile."""
_PRESSURE_S = 4.0
"""Seconds between readings of swap and pressure. The kernel updates avg10 every two seconds; reading half as often halves the cost."""


class Facts:
    """The task that fills in ``info``: kernel and CPU once, swap and pressure periodically."""

    def __init__(self, info: NodeInfo) -> None:
        self.info = info
        can = cpu_features.here()
        info.kernel, info.cpu, info.can = platform.release(), cpu(), can.text if can else ""
        info.diskless, info.starts = paths.DISKLESS.exists(), True
        self.look()

    async def run(self) -> None:
        """Refresh swap and pressure, and probe CRIU until it works, until cancelled."""
        asked = -_REPROBE_S
        while True:
            if not (self.info.criu and restores(self.info)) and time.monotonic() - asked >= _REPROBE_S:
                self.info.criu, asked = await _probe_criu(), time.monotonic()
            self.look()
            await beat(_PRESSURE_S)

    def look(self) -> None:
        """Read the current swap usage and pressure into the node's entry."""
        self.info.swap_total, self.info.swap_free = swap()
        self.info.psi_cpu, self.info.psi_mem = pressure("cpu"), pressure("memory")


async def _probe_criu() -> str:
    """Return CRIU's feature string. Unless it is cached, probe in a subprocess, which keeps CRIU's protobuf modules out of the daemon."""
    if known := features.known():
        return criu_features(known)
    p = await asyncio.create_subprocess_exec(sys.executable, "-c", _ASK, stdout=asyncio.subprocess.PIPE, cwd="/")
    try:
        out, _ = await p.communicate()
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError):
            p.kill()
        await p.wait()
        raise
    return criu_features(features.Features.from_map(json.loads(out))) if p.returncode == 0 else ""


def criu_features(f: features.Features) -> str:
    """Format CRIU's features for gossip, such as ``4.2.1 lazy_pages uffd``. ``unfit`` marks a failed kernel check; "" a probe that timed
    out.
    """
    if not f.version and "timed out" in f.problem:
        return ""
    on = [n for n in ("mem_track", "lazy_pages", "pidfd_store", "uffd", "shim") if getattr(f, n)]
    return " ".join([f.version or "none", *([] if f.check else ["unfit"]), *on])


def restores(n: NodeInfo) -> bool:
    """Return whether CRIU works on node ``n``, as far as is known."""
    return not {"none", "unfit"} & {*n.criu.split()}


def swap() -> tuple[int, int]:
    """Return the machine's total and free swap in bytes."""
    found = re.findall(r"^Swap(?:Total|Free): +(\d+) kB", Path("/proc/meminfo").read_text(), re.MULTILINE)
    return (int(found[0]) << 10, int(found[1]) << 10) if len(found) == 2 else (0, 0)


def pressure(what: str) -> float:
    """Return PSI ``some avg10`` for resource ``what`` in percent: of omdiscd's cgroup, else of the machine. Return -1 without PSI."""
    group = own_cgroup("")
    places = [group / f"{what}.pressure"] if group else []
    for file in (*places, Path("/proc/pressure") / what):
        try:
            m = re.match(r"some avg10=([\d.]+)", file.read_text())
        except OSError:
            continue  # not compiled in, switched off (EOPNOTSUPP), or a cgroup without the file
        if m:
            return float(m[1])
    return -1.0


def cpu() -> str:
    """Return the CPU's fingerprint: architecture, hash of its feature flags, and register area size, as in ``x86_64-5f1b2c3d4e5f-2696``.

    Nodes with equal fingerprints can run each other's processes. For others :mod:`mig.cpu.features` decides; older versions send only
    this.
    """
    flags: set[str] = set()
    try:
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            name, _, value = line.partition(":")
            if name.strip() in ("flags", "Features"):
                flags = set(value.split())
                break
    except OSError:
        pass
    digest = hashlib.blake2s(" ".join(sorted(flags)).encode(), digest_size=6).hexdigest()
    return f"{platform.machine()}-{digest}-{xsave_size()}"


def xsave_size() -> int:
    """Return AT_MINSIGSTKSZ, which covers the register area that the kernel saves, or 0 if the kernel does not provide it."""
    try:
        auxv = Path("/proc/self/auxv").read_bytes()
    except OSError:
        return 0
    word = struct.calcsize("@L")
    for at in range(0, len(auxv) - 2 * word + 1, 2 * word):
        kind, value = struct.unpack_from("@LL", auxv, at)
        if kind == 51:  # AT_MINSIGSTKSZ
            return int(value)
    return 0
