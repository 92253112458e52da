"""The filter for lookups in /proc matches no PID of the guest's own, and fits into a page."""

import random
from fnmatch import fnmatchcase

from mig.pids.proc_filter import foreign_path, patterns
from mig.pids.ranges import PidRange


def test_one_range_is_matched_exactly():
    chance = random.Random(1)
    for _ in range(30):
        first, last = sorted(chance.randint(1, chance.choice([20, 1200])) for _ in "ab")
        globs = patterns([PidRange(first, last)])
        assert [pid for pid in range(1, 1300) if any(fnmatchcase(str(pid), g) for g in globs)] == list(range(first, last + 1))


def test_any_number_of_ranges_is_covered():
    chance = random.Random(2)
    for count in (1, 2, 3, 10, 1000):
        ranges = [PidRange(first := chance.randint(1, 1 << 22), first + chance.choice([0, 32767])) for _ in range(count)]
        globs = patterns(ranges)
        assert all(any(fnmatchcase(str(pid), g) for g in globs) for r in ranges for pid in r)
        assert len(foreign_path(ranges, also=["/proc", "/proc/*", "proc"])) < 4000
