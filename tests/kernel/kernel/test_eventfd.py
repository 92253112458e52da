"""A semaphore eventfd is recognized on every kernel: CRIU would restore it as an ordinary counter."""

import subprocess
import sys

from tests.support.kernel import uml

PROGRAM = """
import os
from mig.kernel import eventfd, procfs

me = os.getpid()
for count in (0, 1, 2, 7):
    for flags in (0, os.EFD_SEMAPHORE):
        fd = os.eventfd(count, flags)
        assert eventfd.first_semaphore(procfs.targets([me])) == ((me, fd) if flags else None), (count, flags)
        assert int(procfs.descriptor(me, fd).extra["eventfd-count"][0], 16) == count, (count, flags)
        os.close(fd)
"""


def test_on_this_kernel():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)


def test_on_debians_kernel(tmp_path):
    """That of Debian 12 does not show the flag in fdinfo."""
    uml.run(PROGRAM, tmp_path)
