"""Where a guest stands in a file is known after its end, and nothing of that file is open meanwhile."""

from __future__ import annotations

import os
from pathlib import Path

from mig.cell.restore.file_offsets import SharedOffsets
from mig.kernel import procfs
from mig.model import SharedFile


def test_they_are_known_though_no_file_is_open(tmp_path: Path) -> None:
    (tmp_path / "out").write_bytes(b"0123456789")
    me = procfs.inner(os.getpid())
    files = [os.open(tmp_path / "out", os.O_RDWR) for _ in range(300)]
    st = os.fstat(files[0])
    positions = SharedOffsets([SharedFile(me, fd, st.st_dev, st.st_ino, os.O_RDWR, 0) for fd in files], [os.getpid()])
    positions.park()
    positions.park()
    for n, fd in enumerate(files):
        os.lseek(fd, n, os.SEEK_SET)
        os.close(fd)
    assert not [f for f in os.listdir("/proc/self/fd") if os.path.realpath(f"/proc/self/fd/{f}") == str(tmp_path / "out")]
    assert positions.read() == {n: n for n in range(300)} == positions.read()
    positions.close()
    positions.close()
