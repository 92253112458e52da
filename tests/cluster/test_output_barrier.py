"""Nothing leaves a cell before home has executed the writes that the host has acknowledged."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, migrate, servant, where

pytestmark = pytest.mark.thorough

_WRITES = """
import fcntl, os, shutil, tempfile, threading, time
top, lines, ends = tempfile.mkdtemp(), 0, False
def write():
    global lines
    log, counter = os.open(f"{top}/log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), os.open(f"{top}/counter", os.O_RDWR | os.O_CREAT)
    while not ends:
        fcntl.lockf(counter, fcntl.LOCK_EX)
        os.write(log, b"%d\\n" % lines)
        os.pwrite(counter, b"%9d" % (lines + 1), 0)
        fcntl.lockf(counter, fcntl.LOCK_UN)
        lines += 1
        time.sleep(0.0005)
(writer := threading.Thread(target=write)).start()
"""
_FAILS = "os.pwrite(os.open(f'{top}/log', os.O_WRONLY | os.O_CREAT), b'x', 1 << 30), os.write(2, b'saved'), os.mkdir(f'{top}/saved')"


@pytest.mark.parametrize("channels", ["pipe terminal tcp udp service eof stop flag unlock", "semaphore"])
def test_stat_after_any_output_sees_what_the_guest_wrote_before(lab: Any, channels: str) -> None:
    top = "/tmp/output-barrier"
    home = lab.spawn("n1", ["python3", str(GUESTS / "stat_after_output.py"), top, *channels.split()], 1000)
    lab.wait_for(lambda: "\n" in lab.output("n1", home), "the PID of the guest")
    guest = int(lab.output("n1", home))
    migrate(lab, guest, "n2")
    lab.run("n1", ["touch", f"{top}/go"], 1000, check=True)
    lab.wait_for(lambda: lab.path("n1", f"{top}/done").exists() or not lab.alive("n1", home), "the last round")
    host = where(lab, guest)
    lab.run("n1", ["touch", f"{top}/end"], 1000, check=True)
    lab.wait_for(lambda: not lab.alive("n1", home), "the end")
    lab.run("n1", ["rm", "-r", top], check=True)
    assert (lab.output("n1", home).splitlines()[1:], host) == (["wrong: {} status 0"], "n2")


def test_a_guest_moves_while_it_writes_and_locks(lab: Any) -> None:
    with servant(lab) as guest:
        guest.move("n2")
        guest.do(_WRITES)
        for host in ("n3", "n2", "n1"):
            guest.do("seen = lines\nwhile lines < seen + 50 and writer.is_alive(): time.sleep(0.01)")
            guest.move(host)
        assert guest.ask("writer.is_alive()")
        guest.do("ends = True; writer.join()")
        top, lines = guest.ask("top, lines")
        assert lab.path("n1", f"{top}/log").read_text().split() == [str(n) for n in range(lines)]
        assert int(lab.path("n1", f"{top}/counter").read_text()) == lines
        guest.do("shutil.rmtree(top)")


def test_an_acknowledged_write_that_fails_kills_the_guest_before_anything_else_shows(lab: Any) -> None:
    with servant(lab) as guest:
        guest.move("n2")
        guest.do("import os, tempfile; top = tempfile.mkdtemp()")
        top = guest.ask("top")
        server = lab.run("n1", ["pgrep", "-nx", "mig-fileserver"], check=True).stdout.strip()
        lab.run("n1", ["prlimit", "--pid", server, f"--fsize={1 << 29}"], check=True)
        guest.begin(_FAILS)
        said = guest.last_words()
        assert "saved" not in said and f"{top}/log" in said and "File too large" in said
        assert guest.wait() != 0
        assert not lab.path("n1", f"{top}/saved").exists()
        lab.run("n1", ["rm", "-r", top], check=True)
