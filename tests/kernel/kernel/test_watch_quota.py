"""The helpers' inotify instances and fanotify groups leave root's quota alone."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import ctypes, errno, os, signal, sys
from mig.kernel import inotify, libc, syscalls
c = ctypes.CDLL(None)
libc.unshare(libc.CLONE_NEWUSER)
print(flush=True), input()
for quota in ('inotify_instances', 'inotify_watches'):
    print(1, file=open(f'/proc/sys/user/max_{quota}', 'w'), flush=True)

def state():
    c.prctl(2, ctypes.byref(death_signal := ctypes.c_int()))
    lines = [line for line in open('/proc/thread-self/status') if line.startswith(('Uid', 'Cap'))]
    return lines, death_signal.value, libc.prctl(3), libc.prctl(27)

libc.pdeathsig()
before, watcher = state(), inotify.Watcher()
assert state() == before
watcher.add('/usr')
assert c.inotify_add_watch(watcher.fd, b'/etc', inotify.IN_CREATE) < 0, 'its own quota is used up'
assert c.inotify_add_watch(c.inotify_init1(0), b'/etc', inotify.IN_CREATE) > 0

syscalls.setfsuid(1000)
before = state()
try:
    inotify.Watcher()
except OSError as e:
    print(errno.errorcode[e.errno], state() == before)
"""


def test_root_can_watch_when_the_helpers_have_used_up_their_quota() -> None:
    """A user namespace has quotas of its own."""
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as p:
        assert p.stdout is not None and p.stdout.readline() == "\n"
        for kind in ("uid", "gid"):
            Path(f"/proc/{p.pid}/{kind}_map").write_text("0 0 65536")
        assert p.communicate("\n")[0] == "EMFILE True\n"


def test_there_are_more_fanotify_groups_than_one_user_may_have() -> None:
    count = int(Path("/proc/sys/fs/fanotify/max_user_groups").read_text()) + 1
    subprocess.run([sys.executable, "-c", f"from mig.kernel import openers; [openers.Openers() for _ in range({count})]"], check=True)
