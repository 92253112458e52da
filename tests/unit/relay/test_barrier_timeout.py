"""The relay's limit for holding input agrees with the timeouts that the file server grants."""

import re

from mig import binaries
from mig.homefs.coherence.cached_entries import ARRIVED_S
from mig.homefs.node import CacheTimeouts


def test_the_relay_holds_input_for_longer_than_a_host_caches_anything() -> None:
    source = next(f for f in binaries.sources("relay") if f.name == "barrier.c")
    (limit_ms,) = re.findall(r"\bTIMEOUT_MS = (\d+)", source.read_text())
    timeouts = CacheTimeouts()
    assert int(limit_ms) / 1000 > timeouts.installed_s + timeouts.usual_s + ARRIVED_S  # as long as Invalidator.wait may take
