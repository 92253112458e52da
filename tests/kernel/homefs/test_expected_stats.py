"""A guest that calls stat after each read of a file, or after each new name in a directory, gets the attributes with those replies."""

import os

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.home_changes import SLOW_INVALIDATIONS, put
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_SHOWN = "[st.st_nlink, st.st_size, st.st_mode, st.st_mtime_ns, st.st_ctime_ns]"
_STEPS = {
    "read": ("d/big", "os.pread(fd, 1, next(numbers) * 7919 % 4000 << 18)", lambda path: os.truncate(path, (1 << 30) + 1)),
    "create": ("d", "os.close(os.open(f'd/{next(numbers)}', os.O_WRONLY | os.O_CREAT))", lambda path: (path / "home's").touch()),
    "mkdir": ("d", "os.mkdir(f'd/{next(numbers)}')", lambda path: path.chmod(0o700)),
}


@both_builds
def test_the_stat_needs_no_request_and_is_homes(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS, writes_behind=True) as guest:
        put(guest.here / "d/big", "")
        os.truncate(guest.here / "d/big", 1 << 30)
        guest.do("fd, numbers = os.open('d/big', os.O_RDONLY), __import__('itertools').count()")
        for case, (name, step, change) in _STEPS.items():

            def check(action, name=name, case=case):
                seen = guest.ask(f"[{_SHOWN} for _ in [{action}] for st in [os.stat({name!r})]][0]")
                assert seen == eval(_SHOWN, {"st": os.stat(guest.here / name)}), case

            def stats(step=step):
                guest.home.requests()
                for _ in range(20):
                    check(step)
                return guest.home.requests()[p.GETATTR]

            until(lambda: stats() < 10, case)
            guest.ask(f"bool({step})")
            change(guest.here / name)
            check("None")
