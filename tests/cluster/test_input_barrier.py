"""Input from home does not reach a guest before the invalidations for what home changed earlier."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, migrate, servant, where

pytestmark = pytest.mark.thorough

_REOPENS = """
import os, shutil, tempfile, threading, time
top, rounds, wrong, ends = tempfile.mkdtemp(), 0, [], False
with open(f"{top}/it.h", "w") as f: f.write("0123456789")
def reopen():
    global rounds
    while not ends:
        with open(f"{top}/it.h", "rb", buffering=0) as f:
            first = f.read(5); time.sleep(0.005)
            if (got := first + f.read()) != b"0123456789": wrong.append(got)
        rounds += 1
(reader := threading.Thread(target=reopen)).start()
"""


@pytest.mark.parametrize("channels", ["pipe terminal signal tcp udp service eof", "semaphore"])
def test_stat_after_any_input_sees_what_home_did_before(lab: Any, channels: str) -> None:
    top = "/tmp/input-barrier"
    home = lab.spawn("n1", ["python3", str(GUESTS / "stat_after_input.py"), top, *channels.split()], 1000)
    lab.wait_for(lambda: "\n" in lab.output("n1", home), "the PID of the guest")
    guest = int(lab.output("n1", home))
    migrate(lab, guest, "n2")
    lab.run("n1", ["touch", f"{top}/go"], 1000, check=True)
    lab.wait_for(lambda: lab.path("n1", f"{top}/done").exists() or not lab.alive("n1", home), "the last round")
    host = where(lab, guest)
    lab.run("n1", ["touch", f"{top}/end"], 1000, check=True)
    lab.wait_for(lambda: not lab.alive("n1", home), "the end")
    assert (lab.output("n1", home).splitlines()[1:], host) == (["wrong: {}", "status 0"], "n2")
    lab.run("n1", ["rm", "-r", top], check=True)


def test_a_guest_moves_with_files_whose_opens_its_host_has_answered(lab: Any) -> None:
    with servant(lab) as guest:
        guest.do(_REOPENS)
        for host in ("n2", "n3", "n2", "n1"):
            guest.move(host)
            guest.do("seen = rounds\nwhile rounds < seen + 20 and reader.is_alive(): time.sleep(0.01)")
        assert guest.ask("reader.is_alive(), wrong") == (True, [])
        guest.do("ends = True; reader.join(); shutil.rmtree(top)")
