"""Where a host's cache cannot be corrected in time, the guest's user is warned."""

from __future__ import annotations

import pytest

from tests.support.kernel.homefs_host import BEFORE_LINUX_6_2
from tests.support.kernel.keeper_answers import HELLO, answered

pytestmark = pytest.mark.thorough

_LOGS_WARNINGS = """
import logging
from mig.homefs.coherence.mappings import NullListener
fileserver.QueryClient.warn = NullListener.warn = lambda self, text, unreliable: logging.error("warned: %s", text)
"""
_LASTING_ENTRIES = """
from mig.homefs import node
node.CacheTimeouts.__post_init__ = lambda self: [setattr(self, *x) for x in (("entry_s", 3600), ("_entry", (3600, 0)), ("_attr", (1, 0)))]
"""


def test_an_old_file_that_an_old_host_has_opened_with_o_path_is_reported() -> None:
    with answered(_LOGS_WARNINGS + _LASTING_ENTRIES + BEFORE_LINUX_6_2) as home:
        home.run("open('it', 'w').write('old')")
        guest = home.host(checked=False).start(f"""
            {HELLO}; os.setuid(1000)
            os.stat('it'); say('known'); sys.stdin.readline()
            os.access('missing', 0); say(os.fstat(os.open('it', os.O_PATH)).st_size)
        """)
        assert guest.line() == "known"
        home.run("open('other', 'w').write('longer'); os.rename('other', 'it')")
        guest.go_on()
        assert guest.line() == "3"
        guest.end()
        assert f"warned: it may have opened {home.here}/it with O_PATH" in home.log.read_text()
