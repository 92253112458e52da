"""A guest is warned if it misses a process in /proc that has left it with a part."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import migrate
from tests.support.lab.split import child, parent, wait_until_listed


@pytest.mark.thorough
@pytest.mark.parametrize("is_missing", [False, True])
def test_only_a_descendant_of_a_part_is_missed(lab: Any, is_missing: bool) -> None:
    with parent(lab) as s:
        pid = child(lab, s, "CHILDREN.clear(); grandchild = start()")
        wait_until_listed(lab, grandchild := s.ask(f"ask({pid}, 'grandchild')"))
        migrate(lab, pid, "n3")
        assert s.ask(f"os.path.exists('/proc/{grandchild if is_missing else pid}')") != is_missing
        s.do(f"tell({pid}, 'os._exit(0)'); wait({pid})")
        assert s.end() == 0 and ("searched the processes" in s.last_words()) == is_missing
