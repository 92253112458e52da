"""Delays the link of one lab node, by routing its switch port through ``delay.c``."""

from __future__ import annotations

import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from omtools.moslab import lab as labs
from omtools.moslab import network

from mig.errors import MigError
from omdev.bench import target

_BRIDGE, _NEAR, _FAR = "delayed", "near", "far"


@contextlib.contextmanager
def link(lab: labs.Lab, node: labs.Node, round_trip_us: int) -> Iterator[None]:
    """Add to each round trip of ``node``. Afterwards the node is cut off. Raises :class:`MigError`."""
    with tempfile.TemporaryDirectory() as scratch:
        argv = ["nsenter", f"--net={lab.switch}", str(target.build(Path(scratch), "delay")), _NEAR, _FAR, str(round_trip_us // 2)]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as delay:
            assert delay.stdout is not None
            if (said := delay.stdout.readline().strip()) != "ready":
                raise MigError(f"the link of {node.name} cannot be delayed", reasons=[said])
            ports = {node.name: _BRIDGE, _NEAR: _BRIDGE, _FAR: network.BRIDGE}
            network.run_batch(lab.switch, "ip", [*network.new_bridge(_BRIDGE), *(f"link set {p} master {b} up" for p, b in ports.items())])
            yield
