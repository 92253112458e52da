"""``unusual.py KIND CODE`` runs CODE in a process for which /proc/PID is incomplete.

``leaderless``: its main thread has exited. ``deep``: it has a directory open whose path is too long for readlink(2).
"""

import contextlib
import ctypes
import os
import sys
import threading
import time
import traceback
from pathlib import Path


def run():
    while kind == "leaderless" and b") Z " not in Path("/proc/self/stat").read_bytes():
        time.sleep(0.005)
    try:
        exec(code, globals())
        sys.stdout.flush()
    except Exception:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


libc = ctypes.CDLL(None)
kind, code = sys.argv[1:]
if kind == "leaderless":
    threading.Thread(target=run).start()
    libc.syscall(60, 0)  # exit(2) ends only this thread
directory = None
for name in ["d" * 250] * 17:
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, dir_fd=directory)
    directory = os.open(name, os.O_RDONLY, dir_fd=directory)
run()
