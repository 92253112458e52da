"""The successor that a deputy forks when the guest's root has exited."""

from __future__ import annotations

import os
import signal
import socket
import subprocess

from mig import paths
from mig.deputy import link
from mig.kernel import procfs, ptrace
from mig.kernel.ready import readable
from tests.support.waiting import PATIENCE

PTRACE_O_TRACEFORK = 1 << 1


def test_it_lacks_the_name_of_the_program_before_it_has_run() -> None:
    """A shell that has the root's status may run pkill at once, which would end all the survivors through their successor."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    program, env = paths.libexec() / "deputy", {"DEPUTY": f"{theirs.fileno()},0,render"}
    with ours, theirs, subprocess.Popen(["render", "--frames"], executable=program, env=env, pass_fds=[theirs.fileno()]) as deputy:
        successor = 0
        try:
            assert readable(ours, seconds=PATIENCE) and link.unpack(ours.recv(1024)) == link.Hello(deputy.pid)
            root = ptrace.Tracee(deputy.pid, PTRACE_O_TRACEFORK)
            ours.sendall(link.hand_over_packet(3 << 8))
            root.wait()
            successor = root.geteventmsg()  # it stays in its first ptrace stop
            root.detach()
            assert os.waitid(os.P_PID, deputy.pid, os.WEXITED | os.WNOWAIT).si_status == 3
            assert (procfs.comm(deputy.pid), procfs.comm(successor)) == ("render", "mig-deputy")
            assert b"render" not in b"".join(procfs.cmdline(successor))
        finally:
            deputy.kill()
            if successor:
                os.kill(successor, signal.SIGKILL)
                while os.WIFSTOPPED(os.waitpid(successor, ptrace.WALL)[1]):
                    pass
