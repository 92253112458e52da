"""A guest that stops itself, or whose child stops or exits, to give another writer its turn has delivered its output by then."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough

TURNS = """
r, w = os.pipe()
guest = "import os; os.write(1, b'a' * 400000); os.kill(os.getpid(), 19)"
p = subprocess.Popen(['mosrun', '-q', '-N', 'n2', 'python3', '-Sc', guest], stdin=-3, stdout=w)
def take_turn():
    os.waitpid(p.pid, os.WUNTRACED)
    os.write(w, b'b')
    os.close(w)
    p.send_signal(signal.SIGCONT)
threading.Thread(target=take_turn).start()
data = b''
while more := os.read(r, 32768):
    data += more
    time.sleep(0.1)
"""


def test_its_parent_writes_after_it(lab: Any) -> None:
    with servant(lab) as s:
        s.do(TURNS)
        assert s.ask("data.index(b'b'), p.wait()") == (400000, 0)
        assert s.end() == 0 and s.last_words() == ""


BY_CHILD = """
r, w = os.pipe()
child = f"import os; os.write(1, b'%9d' % os.getpid()); os.read(0, 1); os.write(1, b'a' * 400000); os.kill(os.getpid(), {SIGNAL})"
p = subprocess.Popen(['mosrun', '-q', '-N', 'n2', 'sh', '-c', 'python3 -Sc "$0"; cat', child], stdin=-1, stdout=w, bufsize=0)
pid = int(os.read(r, 9))
def runs():
    try: return open(f'/proc/{pid}/stat').read().split()[2] not in 'TZ'
    except OSError: return False
def take_turn():
    while runs(): time.sleep(0.01)
    os.write(w, b'b')
    os.close(w)
    if SIGNAL: os.kill(pid, signal.SIGCONT)
    p.stdin.close()
while not runs(): time.sleep(0.01)
threading.Thread(target=take_turn).start()
p.stdin.write(b'.')
if IS_STALLED:
    while runs(): time.sleep(0.01)
data = b''
while more := os.read(r, 32768):
    data += more
    time.sleep(0.15)
"""


@pytest.mark.parametrize("sig", [19, 0], ids=["stop", "exit"])
def test_whoever_watches_its_child_writes_after_that(lab: Any, sig: int) -> None:
    with servant(lab) as s:
        s.do(f"SIGNAL, IS_STALLED = {sig}, False{BY_CHILD}")
        assert s.ask("data.index(b'b'), p.wait()") == (400000, 0)
        assert s.end() == 0 and s.last_words() == ""


@pytest.mark.parametrize("sig", [19, 0], ids=["stop", "exit"])
def test_a_reader_that_waits_for_the_child_goes_on_and_only_a_stop_is_reported(lab: Any, sig: int) -> None:
    with servant(lab) as s:
        s.do(f"SIGNAL, IS_STALLED = {sig}, True{BY_CHILD}")
        assert s.ask("len(data), p.wait()") == (400001, 0)
        assert s.end() == 0 and ("may be interleaved" in s.last_words()) == bool(sig)
