"""A start by exec runs with the credentials of the process that sent the arguments, or not at all."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.errors import CannotMove
from mig.inspect import facts
from mig.kernel import procfs
from mig.migration import starter
from tests.support.waiting import until

USER = 1000
OFFER = 9
# Offers a link, and at a line of input executes its arguments, with the link left open.
PROGRAM = f"""
import os, socket, sys
ours, offer = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
os.dup2(offer.fileno(), {OFFER}, inheritable=False)
print(flush=True)
input()
os.set_inheritable(ours.fileno(), True)
os.execv(sys.argv[1], sys.argv[1:])
"""


@contextlib.contextmanager
def offering(mode: int) -> Iterator[subprocess.Popen[bytes]]:
    """Yield a process that has offered a link, and is about to execute a copy of cat that has this mode and belongs to root."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        os.chmod(directory, 0o755)
        Path(shutil.copy("/bin/cat", directory)).chmod(mode)
        argv, pipe = ["/usr/bin/python3", "-I", "-c", PROGRAM, f"{directory}/cat"], subprocess.PIPE
        with subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=pipe, user=USER, group=USER, extra_groups=[], cwd="/", bufsize=0) as p:
            try:
                assert p.stdout.readline() == b"\n"
                yield p
            finally:
                p.kill()


def execute(process: subprocess.Popen[bytes]) -> None:
    process.stdin.write(b"\n")
    until(lambda: procfs.stat(process.pid).comm == "cat", "the exec")
    process.stdin.write(b"ready\n")
    assert process.stdout.readline() == b"ready\n"


@pytest.mark.parametrize("mode", [0o4755, 0o2755], ids=["set-user-ID", "set-group-ID"])
def test_a_process_that_has_gained_a_privilege_since_its_offer_is_refused(mode: int) -> None:
    with offering(mode) as process, starter.take_link(process.pid, OFFER) as link:
        earlier = facts.gather(process.pid)
        execute(process)
        for known in (earlier, facts.gather(process.pid)):
            with pytest.raises(CannotMove, match="has changed its credentials"), starter.stopped(link, known):
                pass
        assert not procfs.status(process.pid).tracer


def test_one_that_has_kept_its_credentials_is_stopped_while_it_is_read() -> None:
    with offering(0o755) as process, starter.take_link(process.pid, OFFER) as link:
        with starter.stopped(link, facts.gather(process.pid)):
            assert procfs.stat(process.pid).state == "t"
        execute(process)
