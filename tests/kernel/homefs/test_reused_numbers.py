"""On a network or FUSE file system, a descriptor does not keep an inode number from passing to another file. bindfs stands for these."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator

import pytest

from tests.support.kernel.homefs_host import Home, Host, served
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_LOGS_WARNINGS = """
from mig.homefs.coherence.mappings import NullListener
NullListener.warn = lambda self, text, unreliable: print(text, file=sys.stderr, flush=True)
"""


@pytest.fixture
def places() -> Iterator[tuple[Home, Host]]:
    """A home that shows ``real`` as ``net``, and its host. ``real/a`` and ``real/b`` are file systems with the same inode numbers."""
    with served(_LOGS_WARNINGS) as home:
        home.run("""
            os.mkdir("net")
            for d in ("real/a", "real/b"): os.makedirs(d); libc.mount("tmpfs", d, "tmpfs")
        """)
        argv = ["nsenter", "-m", "-t", str(home.pid), "bindfs", "-f", f"{home.here}/real", f"{home.here}/net"]
        with subprocess.Popen(argv) as bindfs:
            try:
                until(lambda: os.path.isdir(f"/proc/{home.pid}/root{home.here}/net/a"))
                yield home, home.host()
            finally:
                bindfs.kill()


def test_a_new_file_with_the_number_of_a_deleted_one_exists(places: tuple[Home, Host]) -> None:
    home, host = places
    number = home.run("open('net/a/old', 'w').write('old'); say(os.stat('net/a/old').st_ino)")
    assert host.run("say(open('net/a/old').read())") == "old"
    assert home.run("os.unlink('real/a/old'); open('real/b/new', 'w').write('new'); say(os.stat('net/b/new').st_ino)") == number
    assert host.run("say(open('net/b/new').read())") == "new"


@pytest.mark.parametrize(("removed", "kept"), [("first", "second"), ("second", "first")])
def test_a_hard_link_outlives_the_other_name(places: tuple[Home, Host], removed: str, kept: str) -> None:
    home, host = places
    host.run(f"""
        os.chdir("net"); open("first", "w").write("data"); os.link("first", "second")
        assert os.path.samefile("first", "second")
        held = os.open("first", os.O_PATH)
        os.unlink({removed!r})
        assert open({kept!r}).read() == "data"
    """)
    assert "same inode number" not in home.log.read_text()


def test_two_files_with_one_number_stay_apart(places: tuple[Home, Host]) -> None:
    home, host = places
    home.run("for d in 'ab': open(f'real/{d}/file', 'w').write(d)")
    host.run("""
        a, b = open("net/a/file", "r+"), open("net/b/file", "r+")
        assert (a.read(), b.read()) == ("a", "b")
        b.write("+"); b.close()
    """)
    assert home.run("for d in 'ab': say(open(f'real/{d}/file').read())").split() == ["a", "b+"]
    assert "same inode number" in home.log.read_text()
