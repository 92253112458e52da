"""A guest sends a message to a service at home and exits, before its keeper has seen the connection."""

from __future__ import annotations

import os
import shlex
import signal

import pytest

from mig.kernel import procfs
from mig.kernel.ptrace import Tracee
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.helpers import only

SERVICE = """
import subprocess, sys
from socket import *
s = socket(AF_UNIX, {kind}); s.bind("\\0last"); s.type == SOCK_DGRAM or s.listen()
status = subprocess.run(["mosrun", "-q", "-N", "n2", "python3", "-c", sys.argv[1]]).returncode
s.settimeout(120)
print(status, (s if s.type == SOCK_DGRAM else s.accept()[0]).recv(9))
"""
GUEST = """
import os, signal
from socket import *
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
s = socket(AF_UNIX, {kind})
print("ready", flush=True)
signal.sigwait([signal.SIGUSR1])
s.connect("\\0last"); s.send(b"last"); os._exit(0)
"""


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["SOCK_STREAM", "SOCK_DGRAM"])
def test_the_message_arrives(lab: LabUnderTest, kind: str) -> None:
    job = lab.spawn(HOME, f"exec python3 -c {shlex.quote(SERVICE.format(kind=kind))} {shlex.quote(GUEST.format(kind=kind))}", 1000)
    lab.wait_for(lambda: "ready" in lab.output(HOME, job), "the guest runs")
    keeper = only(lab, "n2", "mig.cell.keeper")
    (guest,) = (pid for pid in procfs.tree(keeper) if procfs.comm(pid) == "python3")
    lab.wait_for(lambda: b"@last" in procfs.read(f"/proc/{guest}/net/unix"), "the service's name is in the cell")
    loop = Tracee(keeper, suspend_seccomp=False)
    loop.stop()
    try:
        os.kill(guest, signal.SIGUSR1)
        lab.wait_for(lambda: procfs.state(guest) in (None, "Z"), "the guest has exited")
    finally:
        loop.detach()
    lab.wait_for(lambda: not lab.alive(HOME, job), "the service has ended")
    assert lab.output(HOME, job) == "ready\n0 b'last'\n"
