"""close(2) returns before its RELEASE is answered. A later lock request must not find the lock that this releases."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.kernel.relayed_host import RelayedGuest

_LATE_RELEASE = """
import functools, threading
from mig.homefs.locks.table import CLOSING_S
from mig.homefs.operations import Deferred, Operations
def release(self, r):
    close = functools.partial(self._release, r.node, protocol.RELEASE_IN.unpack_from(r.body)[0])
    return Deferred(lambda answer: threading.Timer(3 * CLOSING_S, answer).start(), lambda: close() or b"")
Operations.release = release
"""
_OFD, _FLOCK = "fcntl.fcntl(fd, fcntl.F_OFD_SETLK, lock)", "fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)"
_QUERY = "assert fcntl.fcntl(fd, fcntl.F_GETLK, lock)[0] == fcntl.F_UNLCK"


@pytest.mark.parametrize("relay_build", ["installed", pytest.param("sanitized", marks=pytest.mark.thorough)], indirect=True)
def test_a_lock_is_free_however_late_home_closes_its_file(relay_build: str, tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, _LATE_RELEASE) as guest:
        guest.do("lock = struct.pack('hhqqi4x', fcntl.F_WRLCK, 0, 0, 0, 0)")
        for name, (take, probe) in enumerate([(_OFD, _OFD), (_FLOCK, _FLOCK), (_OFD, _QUERY)]):
            guest.do(f"fd, other = [os.open('{name}', os.O_RDWR | os.O_CREAT) for _ in 'ab']; {take}; os.close(fd); fd = other; {probe}")
