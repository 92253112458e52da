"""The keeper's last check for calls of lseek(2) includes those that its periodic check is still attributing."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.cell.resources.offset_queries import OffsetQueries
from mig.model import SharedFile
from tests.support.traced_cgroup import group
from tests.support.waiting import PATIENCE

__all__ = ["group"]  # fixtures


def test_the_last_check_waits_for_a_poll_in_progress(group, tmp_path):
    is_polling, is_taken = threading.Event(), threading.Event()

    class Preempted(OffsetQueries):
        def note_user(self, pid):
            is_polling.set()
            is_taken.wait(0.5)
            super().note_user(pid)

    with (tmp_path / "shared").open("w+") as file, ThreadPoolExecutor() as pool:
        st = os.fstat(file.fileno())
        shared = SharedFile(pid=0, fd=1, dev=st.st_dev, ino=st.st_ino, flags=os.O_RDWR, pos=0)
        with contextlib.closing(Preempted(group, [shared], pytest.fail)) as queries:
            code = f"import os; os.write(os.open('{group}/cgroup.procs', os.O_WRONLY), b'0'); os.lseek(1, 0, os.SEEK_SET)"
            subprocess.run([sys.executable, "-Sc", code], stdout=file, check=True)
            polled = pool.submit(queries.poll)
            assert is_polling.wait(PATIENCE)
            was_asked = queries.take(st.st_ino)
            is_taken.set()
            polled.result()
    assert was_asked
