"""Enter a FUSE mount as a keeper's thread enters its cell, and wait there for a reply that never comes. SIGKILL does not end that."""

import ctypes
import os
import struct
import threading

device = os.open("/dev/fuse", os.O_RDWR)
os.mkdir("/tmp/stuck")
assert ctypes.CDLL(None).mount(b"homefs", b"/tmp/stuck", b"fuse.homefs", 0, b"fd=%d,rootmode=40000,user_id=0,group_id=0" % device) == 0
LOOKUP, INIT = 1, 26


def enter():
    os.chroot("/tmp/stuck")
    os.stat("/name")


threading.Thread(target=enter).start()
while (request := struct.unpack_from("=4xIQ", os.read(device, 1 << 20)))[0] != LOOKUP:
    body = struct.pack("=II56x", 7, 31) if request[0] == INIT else b""
    os.write(device, struct.pack("=IiQ", 16 + len(body), 0, request[1]) + body)
print("stuck", flush=True)
