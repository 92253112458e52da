"""Enter a FUSE mount as a keeper's thread enters its cell, and wait there for a reply that never comes. SIGKILL does not end that.

With the argument ``keeper`` the mount is detached, and the process has a keeper's work directory and the mount's file ``abort``.
"""

import ctypes
import os
import struct
import sys
import threading

from mig.kernel import libc, mounts
from mig.migration import workdir

device = os.open("/dev/fuse", os.O_RDWR)
os.mkdir("/tmp/stuck")
assert ctypes.CDLL(None).mount(b"homefs", b"/tmp/stuck", b"fuse.homefs", 0, b"fd=%d,rootmode=40000,user_id=0,group_id=0" % device) == 0
LOOKUP, INIT = 1, 26
top = os.open("/tmp/stuck", os.O_PATH)
if sys.argv[1:] == ["keeper"]:
    workdir.make("1-2-3", "destination", 0)
    mounts.open_in("fusectl", f"{os.minor(mounts.device(os.getpid(), '/tmp/stuck'))}/abort", os.O_WRONLY)
    libc.umount2("/tmp/stuck", libc.MNT_DETACH)


def enter():
    os.chroot(f"/proc/self/fd/{top}")
    os.stat("/name")


threading.Thread(target=enter).start()
while (request := struct.unpack_from("=4xIQ", os.read(device, 1 << 20)))[0] != LOOKUP:
    body = struct.pack("=II56x", 7, 31) if request[0] == INIT else b""
    os.write(device, struct.pack("=IiQ", 16 + len(body), 0, request[1]) + body)
print("stuck", flush=True)
