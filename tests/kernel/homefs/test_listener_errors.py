"""The thread that tracks opens at home outlasts its errors."""

from __future__ import annotations

import os
import resource

import pytest

from tests.support.kernel.homefs_host import served

pytestmark = pytest.mark.thorough

_LOGS_WARNINGS = """
import logging
from mig.homefs.coherence.mappings import NullListener
NullListener.warn = lambda self, text, unreliable: logging.error("warned: %s", text)
"""
_FAILS_ON_LONG_PATHS = """
import os
from mig.kernel import procfs
procfs.readlink = os.readlink
"""
_READER = """
m = __import__('mmap').mmap(os.open({!r}, os.O_RDONLY), 0, prot=1)
say(m[:].decode()); sys.stdin.readline(); say(m[:].decode())
"""
_WRITER = "__import__('signal').alarm(40); os.write(os.open({!r}, os.O_WRONLY), b'new')"
"""It gives up before the kernel would end the lease by force."""
_DESCEND = "for _ in range(20): os.makedirs('d' * 250, exist_ok=True); os.chdir('d' * 250)\n"


def test_a_lease_is_broken_while_the_server_has_no_free_descriptor() -> None:
    with served(_LOGS_WARNINGS) as home:
        home.run("open('lib.so', 'w').write('old')")
        guest = home.host().start(_READER.format("lib.so"))
        assert guest.line() == "old"
        limits = resource.prlimit(home.pid, resource.RLIMIT_NOFILE)
        free = min(set(range(1000)) - set(map(int, os.listdir(f"/proc/{home.pid}/fd"))))
        resource.prlimit(home.pid, resource.RLIMIT_NOFILE, (free, limits[1]))
        home.run(_WRITER.format("lib.so"))
        resource.prlimit(home.pid, resource.RLIMIT_NOFILE, limits)
        guest.go_on()
        assert guest.line() == "new"
        guest.end()
        assert "warned" not in home.log.read_text()


def test_a_write_through_a_path_that_proc_cannot_show_reaches_the_guest() -> None:
    with served(_LOGS_WARNINGS) as home:
        home.run("open('deep', 'w').write('old')")
        guest = home.host().start(_READER.format("deep"))
        assert guest.line() == "old"
        home.run(f"top = os.getcwd()\n{_DESCEND}os.link(top + '/deep', 'deep'); {_WRITER.format('deep')}")
        guest.go_on()
        assert guest.line() == "new"
        guest.end()
        assert "warned" not in home.log.read_text()


def test_an_event_that_cannot_be_handled_is_reported_and_blocks_nobody() -> None:
    with served(_LOGS_WARNINGS + _FAILS_ON_LONG_PATHS) as home:
        home.run("for name in 'deep', 'plain': open(name, 'w').write('old')")
        guest = home.host().start("deep = open('deep')" + _READER.format("plain"))
        assert guest.line() == "old"
        home.run(f"top = os.getcwd()\n{_DESCEND}os.link(top + '/deep', 'deep'); {_WRITER.format('deep')}")
        home.run(_WRITER.format("plain"))
        guest.go_on()
        assert guest.line() == "new"
        guest.end()
        assert "warned: home has failed to track" in home.log.read_text()
