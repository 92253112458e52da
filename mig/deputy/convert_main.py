"""``python -m mig.deputy.convert_main FD``: run one conversion or one repair in a separate process.

ptrace blocks and is tied to one thread, and a converter's death must not kill the agent. The request (:mod:`mig.messages.converter`) and
the reply use the SEQPACKET socket FD; the reply carries the deputy's link as SCM_RIGHTS. EOF instead of a request means that there is
nothing to do.

The requester removes the journal.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys

from mig import process_names
from mig.deputy.convert import Deputy, DeputyError, convert
from mig.deputy.repair import Journal, repair
from mig.kernel import procfs
from mig.kernel.cgroup import Cgroup
from mig.messages.converter import Convert, Converted, Failed, Repair
from mig.messages.message import read

MAX_REQUEST = 65536
_CHECK_S = 0.5
"""Seconds between checks whether the process has been killed."""


def main() -> None:
    """Serve one request."""
    control = socket.socket(fileno=int(sys.argv[1]))
    if not (packet := control.recv(MAX_REQUEST)):
        return
    m = json.loads(packet)
    request = read(m, Repair) or Convert.from_map(m)
    _exit_with(request.pid)
    answer(control, request)


def _exit_with(pid: int) -> None:
    """Exit soon after the process ``pid`` is killed, which releases its threads.

    A wait for the leader's next stop would never return: the kernel withholds its exit until the tracer has reaped the other threads.
    """

    def check(*_: object) -> None:
        with contextlib.suppress(OSError):  # no descriptor is free; the next check tries again
            if procfs.state(pid) == "Z":
                os._exit(1)

    signal.signal(signal.SIGALRM, check)
    signal.setitimer(signal.ITIMER_REAL, _CHECK_S, _CHECK_S)


def answer(control: socket.socket, request: Convert | Repair) -> None:
    """Execute ``request`` and send the result or the error over ``control``."""
    try:
        deputy = serve(request)
    except DeputyError as e:
        _reply(control, Failed(message=e.message, rolled_back=e.rolled_back, hint=e.hint))
    except (OSError, ValueError) as e:
        _reply(control, Failed(message=f"process {request.pid}: {e}", rolled_back=True))
    else:
        _reply(control, Converted(pid=deputy.pid, peer_fd=deputy.peer_fd, holder=deputy.holder), deputy.sock.fileno())


def serve(request: Convert | Repair) -> Deputy:
    """Convert or repair, as the request says."""
    pid, group = request.pid, Cgroup(request.cgroup)
    if isinstance(request, Repair):
        return repair(pid, group.thaw, group.freeze)
    return convert(
        pid, thaw=group.thaw, freeze=group.freeze, drop_signals=request.drop, hold=request.hold, journal=Journal(pid),
        reverse=request.reverse, title=request.title,
    )  # fmt: skip


def _reply(control: socket.socket, m: Converted | Failed, *fds: int) -> None:
    socket.send_fds(control, [json.dumps(m.to_map()).encode()], fds)


if __name__ == "__main__":
    process_names.run_main(main)
