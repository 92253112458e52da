"""A brief abstract name is told from another family's address of the same length."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(("family", "address"), [("AF_UNIX", "f'\\0{i:13}'"), ("AF_INET", "('127.0.0.1', 0)"), ("AF_UNIX", "''")])
def test_only_a_name_that_may_be_a_lock_is_reported(lab: Any, family: str, address: str) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do(f"for i in range(20):\n with socket.socket(socket.{family}) as s: s.bind({address})")
        assert s.end() == 0 and ("for too short a time" in s.last_words()) == ("13" in address)
