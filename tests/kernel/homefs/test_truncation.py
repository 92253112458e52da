"""lseek(2) counts from the new end of a file that home has shortened, although an invalidation overlaps its GETATTR."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.homefs.guest import Guest
from tests.support.kernel.keeper_answers import HELLO, answered

USER = 1000
_OVERLAPS = """
from mig.homefs import protocol
from mig.homefs.channel import Channel
from mig.homefs.coherence.invalidate import stale_file
def dispatch(self, message, *rest, inner=Channel._dispatch):
    _, op, _, node, uid, *_ = protocol.IN_HEADER.unpack_from(message)
    if op == protocol.GETATTR and uid and self._home.operations.nodes.get(node).name == b"file":
        self._home.send_invalidations([stale_file(node, attributes_only=True)])
    inner(self, message, *rest)
Channel._dispatch = dispatch
"""
_SEEKS = f"""
import time
os.setgid({USER}); os.setuid({USER})
fd = os.open("file", os.O_RDONLY)
assert os.lseek(fd, 0, os.SEEK_END) == 100
open("box/opened", "w").close()
while "cut" not in os.listdir("box"):
    time.sleep(0.01)
FIRST
print(os.lseek(fd, 0, os.SEEK_END))
"""
_CUTS = """
import time
while not os.path.exists("box/opened"):
    time.sleep(0.01)
os.truncate("file", 10)
open("box/cut", "w").close()
"""


@pytest.mark.parametrize("first", ["pass", "os.fstat(fd)", "os.pread(fd, 1, 0)"])
def test_seek_end_after_a_truncation_at_home(first: str) -> None:
    with answered(_OVERLAPS) as home, ThreadPoolExecutor(1) as beside:
        home.ask("guest", guest=Guest(USER, USER, frozenset({USER}), frozenset({USER})).to_map())
        home.run("open('file', 'w').write('x' * 100); os.mkdir('box'); os.chmod('box', 0o777)")
        (host := home.host(checked=False)).run(HELLO)
        cut = beside.submit(home.run, _CUTS)
        assert host.run(_SEEKS.replace("FIRST", first)).strip() == "10"
        cut.result()
