"""A walk of a large tree costs home nothing for each file unless the guest examines the files, and then few round trips."""

import os

from mig.homefs import protocol as p
from mig.homefs.coherence.entry_credit import MAX_CREDIT
from tests.support.kernel.relayed_host import RelayedGuest

_DIRECTORIES, _FILES = 60, 50
_PATHS = "(f'{d}/{f}' for d, _, files in os.walk('tree') for f in files)"


def test_entries_come_only_while_they_are_used(tmp_path):
    with RelayedGuest.served(tmp_path, writes_behind=True) as guest:
        sizes = {f"tree/{d}/{f}": d + f for d in range(_DIRECTORIES) for f in range(_FILES)}
        for name, size in sizes.items():
            (guest.here / name).parent.mkdir(parents=True, exist_ok=True)
            (guest.here / name).write_bytes(bytes(size))
        assert guest.ask(f"sorted({_PATHS})") == sorted(sizes)
        assert len(os.listdir(f"/proc/{guest.home.pid}/fd")) < 2 * MAX_CREDIT

        for name in list(sizes)[::7]:
            os.truncate(guest.here / name, 1000)
            sizes[name] = 1000
        guest.home.requests()
        assert guest.ask(f"{{path: os.stat(path).st_size for path in {_PATHS}}}") == sizes
        assert guest.home.requests()[p.READDIRPLUS] > _DIRECTORIES / 2
