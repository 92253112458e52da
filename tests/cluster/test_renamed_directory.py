"""A guest that is told of the rename of its working directory finds it in the new place."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import servant
from tests.support.lab.pair import Pair

NEWS = {
    "pipe": ("tell('0')", "sys.stdin.readline()"),
    "file": ("open('flag{i}', 'w').close()", "any(iter(lambda: os.path.exists('{top}/flag{i}'), True))"),
}
"""How the parent says that it has renamed the directory, and how the guest waits for that."""


@pytest.mark.thorough
@pytest.mark.parametrize("way", NEWS)
def test_the_news_does_not_overtake_the_rename(lab: Any, way: str) -> None:
    with servant(lab) as s:
        top = f"/tmp/renamed-{s.pid}"
        s.do(f"os.makedirs('{top}/0/work'); os.chdir('{top}'); os.mkdir('1'); os.symlink('0', '0/name'); os.symlink('1', '1/name')")
        s.do("fd = os.open('/dev/null', os.O_RDONLY)")
        p = Pair(s)
        p.there("os.chdir('0/work')")
        p.move("n2")
        for i in range(10):
            old, new = i % 2, 1 - i % 2
            say, wait = (text.format(top=top, i=i) for text in NEWS[way])
            assert p.there(f"[print(0), {wait}, os.getcwd(), os.readlink('../name')][2:]") == 0
            assert s.ask(f"[os.rename('{old}/work', '{new}/work'), {say}, hear()][2]") == [f"{top}/{new}/work", str(new)], i
        p.end()
        s.do(f"import shutil; shutil.rmtree('{top}')")
