"""A parent at home and a child that moves, which share an open file."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.lab.helpers import Servant, migrate, servant

CHILD = """
import subprocess, sys
code = "import os, sys\\nfor line in sys.stdin:\\n try: print(repr(eval(line)))\\n except OSError as e: print(e.errno)"
child = subprocess.Popen([sys.executable, "-Su", "-c", code], stdin=-1, stdout=-1, stderr=subprocess.DEVNULL, text=True, pass_fds=[fd])
def tell(expression):
    print(expression.replace("FD", str(fd)), file=child.stdin, flush=True)
def hear():
    return eval(child.stdout.readline())
"""


class Pair:
    """A parent that stays at home, and a child that moves; both have the open file ``FD``."""

    def __init__(self, parent: Servant) -> None:
        self.parent = parent
        parent.do(CHILD)
        self.pid = parent.ask("child.pid")
        self.there("0")

    def here(self, expression: str) -> Any:
        return self.parent.ask(expression.replace("FD", "fd"))

    def there(self, expression: str) -> Any:
        return self.parent.ask(f"tell({expression!r}) or hear()")

    def move(self, to: str) -> None:
        migrate(self.parent.lab, self.pid, to)

    def end(self) -> None:
        assert self.parent.ask("child.stdin.close() or child.wait()") == 0


@contextmanager
def pair(lab: Any, flags: str, content: str = "") -> Iterator[tuple[Pair, str]]:
    with servant(lab) as s:
        path = f"/tmp/position-{s.pid}"
        s.do(f"open({path!r}, 'w').write({content!r}); fd = os.open({path!r}, {flags})")
        p = Pair(s)
        try:
            yield p, path
        finally:
            s.do(f"child.kill(); child.wait(); os.unlink({path!r})")
