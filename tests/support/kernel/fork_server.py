"""The server of :mod:`tests.support.kernel.forked`, and the entry point of its children."""

import gc
import importlib
import os
import socket
import sys

from omdiscd.guests import forkserver

from mig.kernel import libc

MODULES = "mig.agent.fileserver", "mig.homefs.client.mount", "mig.trust.links", "mig.trust.store", "tests.support.kernel.cell_keeper"


def serve() -> None:
    control, mounts = map(int, sys.argv[1:])
    gc.disable()
    for module in MODULES:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    libc.setns(mounts, libc.CLONE_NEWNS)
    forkserver._serve(socket.socket(fileno=control))


def main() -> None:
    mounts, *stdio = lent = [int(fd) for fd in sys.argv.pop(1).split()]
    libc.setns(mounts, libc.CLONE_NEWNS)
    for number, fd in enumerate(stdio):
        os.dup2(fd, number)
    for fd in lent:
        os.close(fd)
    exec(sys.argv.pop(1), {"__name__": "__main__"})
