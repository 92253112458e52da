"""After a boot has emptied /tmp, the undo and the checkpoint's copies together restore the job's tree exactly."""

from __future__ import annotations

import pytest

from tests.support.kernel.boot_trial import trial


@pytest.mark.parametrize("seed", [5, 9, 10, 13, 23, 193])
def test_random_changes(seed: int) -> None:
    assert trial(seed) == []
