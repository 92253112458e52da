"""A call that is repeated as a job's user gets no IDs that the job lacks, and leaves the thread as it was."""

import ctypes
import signal
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from mig.homefs.undo.rollback.rights import User, acting_as
from mig.kernel import as_owner, libc, syscalls

_PR_GET_PDEATHSIG = 2


@pytest.mark.parametrize(
    ("uid", "gid", "groups", "expected"),
    [(1000, 100, [7], [7]), (1000, 100, [7, 8], [7]), (1001, 100, [7], None), (1000, 8, [7], None), (1000, 100, None, None)],
)
def test_a_host_cannot_claim_further_ids(uid, gid, groups, expected):
    assert as_owner.verified_groups(SimpleNamespace(uid=uid, gid=gid, groups=groups), [1000], [7, 100]) == expected


@pytest.mark.parametrize("become", [syscalls.with_file_ids, acting_as])
def test_the_thread_keeps_its_credentials_and_its_parent_death_signal(become):
    def switch():
        libc.pdeathsig(signal.SIGWINCH)
        with become(User(1000, 100, (7,))):
            inside = syscalls.file_ids()
        libc.prctl(_PR_GET_PDEATHSIG, ctypes.addressof(sig := ctypes.c_int()))
        return inside, syscalls.file_ids(), sig.value

    with ThreadPoolExecutor() as pool:
        assert pool.submit(switch).result() == ((1000, 100, (7,)), syscalls.file_ids(), signal.SIGWINCH)
