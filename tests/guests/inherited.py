"""Prints, as JSON, the state that a program inherits through exec. Run it with ``python3 -I -S``."""

import ctypes
import fcntl
import json
import os
import signal
from pathlib import Path

STATUS = ("Name", "Umask", "Uid", "Gid", "Groups", "SigBlk", "SigIgn", "ShdPnd", "NoNewPrivs", "THP_enabled")
STATUS += ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")
OWN = Path("/proc/self")
LARGEFILE = 0o100000  # has no effect in a 64-bit program; a restore sets it on pipes


def descriptors():
    numbers = sorted(int(fd) for fd in os.listdir(OWN / "fd") if (OWN / "fd" / fd).exists())
    found = {}
    for fd in numbers:
        target = os.readlink(OWN / "fd" / str(fd))
        position = os.lseek(fd, 0, os.SEEK_CUR) if os.path.isfile(target) else 0
        found[fd] = [target.partition(":")[0], fcntl.fcntl(fd, fcntl.F_GETFL) & ~LARGEFILE, position]
        os.set_blocking(fd, not (was := os.get_blocking(fd)))  # shows which others have the same description
        found[fd].append([other for other in numbers if os.get_blocking(other) != was and other > 2 < fd])
        os.set_blocking(fd, was)
    return found


def main():
    status = dict(line.split(":", 1) for line in (OWN / "status").read_text().splitlines())
    state = {name: status[name].split() for name in STATUS}
    state |= {name: (OWN / name).read_text(errors="replace") for name in ("limits", "oom_score_adj", "personality", "timerslack_ns")}
    state |= {name: (OWN / name).read_bytes().hex() for name in ("cmdline", "environ", "coredump_filter", "loginuid")}
    state |= {
        "cwd": os.getcwd(), "descriptors": descriptors(), "policy": os.sched_getscheduler(0), "nice": os.nice(0),
        "names": [os.uname().nodename, Path("/proc/sys/kernel/domainname").read_text()],
        "io": ctypes.CDLL(None).syscall(252, 1, 0), "alarm": bool(signal.alarm(0)),
        "leads": [os.getpgrp() == os.getpid(), os.getsid(0) == os.getpid()], "is_orphan": os.getppid() == 1,
    }  # fmt: skip
    print(json.dumps({"state": state, "is_away": os.path.isdir("/.cell")}))


main()
