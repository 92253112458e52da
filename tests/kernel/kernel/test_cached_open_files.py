"""A cached scan of open files finds what the first one has found."""

import subprocess
import sys
import time

from mig.inspect import open_files
from mig.kernel import process_scan, procfs
from tests.support.waiting import until

_LEADERLESS = "import ctypes, os, threading as t; t.Thread(target=os.read, args=(0, 1)).start(); ctypes.CDLL(None).pthread_exit(0)"


def test_a_sleeper_without_a_main_thread_keeps_its_files(tmp_path):
    path = tmp_path / "out"
    with path.open("w") as out, subprocess.Popen([sys.executable, "-c", _LEADERLESS], stdin=subprocess.PIPE, stdout=out) as p:
        try:
            until(lambda: procfs.state(p.pid) == "Z", "its main thread has exited")
            for _ in range(4):
                assert dict(open_files.scan((), named=True))[p.pid].get(1) == str(path)
                time.sleep(2 * process_scan.TICKS_S)
        finally:
            p.kill()
