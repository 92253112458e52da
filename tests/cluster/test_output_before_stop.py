"""A guest that stops itself to give another writer its turn has delivered its output by then."""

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
