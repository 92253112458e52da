"""A guest that writes behind meets its user's quota on ext4.  :func:`main` runs inside user-mode Linux, which has quotas."""

import ctypes
import json
import os
import shutil
import struct
import subprocess
from pathlib import Path

from mig.homefs import protocol as p
from tests.support.kernel import uml
from tests.support.kernel.homefs_host import LOGS_WARNINGS
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.request_counts import ANSWERED

LIMIT, FILES = 4 << 20, 20
_DISK, _USER, _GROUP = Path("/run/quota"), 0, 1
_QUOTACTL_FD, _Q_SETQUOTA, _QIF_LIMITS = 443, 0x800008, 5
_WITHOUT_RECALL = "from mig.kernel import openers; openers.Openers.watch_open.__defaults__ = (openers.FAN_CLOSE,)\n"
"""A change with which files are delegated although this kernel has no permission events.  Nobody else opens them here."""
_FILL = """
def fill(size):
    done = 0
    try:
        while True: done += os.write(out, b"x" * size)
    except OSError as e: return errno.errorcode[e.errno], done
def create():
    for n in range(100):
        try: os.close(os.open(str(n), os.O_WRONLY | os.O_CREAT))
        except OSError as e: return errno.errorcode[e.errno], n
"""


def _set_quota(kind, size=0, files=0):
    limits = struct.pack("=8QI4x", size >> 10, 0, 0, files, 0, 0, 0, 0, _QIF_LIMITS)
    disk = os.open(_DISK, os.O_RDONLY)
    assert not ctypes.CDLL(None).syscall(_QUOTACTL_FD, disk, ctypes.c_uint(_Q_SETQUOTA << 8 | kind), 1000, limits)
    os.close(disk)


def _case(call, *, kind=_USER, size=LIMIT, files=0, meanwhile=lambda: None):
    """Return the guest's error and count, the size of its file, whether it has written behind, and the warnings."""
    (top := _DISK / "job").mkdir()
    os.chown(top, 1000, 1000)
    for each in (_USER, _GROUP):
        _set_quota(each, *(size, files) * (each == kind))
    scratch = Path("/run/scratch")
    scratch.mkdir()
    with RelayedGuest.served(scratch, LOGS_WARNINGS + _WITHOUT_RECALL, writes_behind=True) as guest:
        guest.do(f"{_FILL}\nos.chdir('{guest.host.root}{top}'); out = os.open('out', os.O_WRONLY | os.O_CREAT)")
        meanwhile()
        error, count = guest.ask(call)
        found = {"error": error, "count": count, "size": (top / "out").stat().st_size}
        found |= {"behind": bool(guest.home.requests()[p.WRITE | ANSWERED]), "killed": "it was killed" in guest.home.log.read_text()}
    for directory in (top, scratch):
        shutil.rmtree(directory)
    return found


def _rival():
    subprocess.run(["dd", "if=/dev/zero", f"of={_DISK}/job/rival", "bs=64k"], user=1000, group=1000, capture_output=True)


def main():
    """Print the outcome of each case as a line of JSON."""
    uml.load("fuse", "loop", "quota_v2")
    script = f"""
        ip link set lo up; mount -t tmpfs tmp /tmp; mkdir {_DISK}
        truncate -s 128M /run/disk; mkfs.ext4 -q -b 4096 -O quota /run/disk; mount -o loop,usrquota,grpquota /run/disk {_DISK}
    """
    subprocess.run(["sh", "-ec", script], check=True)
    found = {
        "user": _case("fill(10_000)"),
        "group": _case("fill(100_000)", kind=_GROUP),
        "rival": _case("fill(10_000)", meanwhile=_rival),
        "files": _case("create()", files=FILES),
        "lowered": _case("fill(10_000)", meanwhile=lambda: (_rival(), _set_quota(_USER, 1 << 20))),
    }
    print(json.dumps(found))
