"""Calls that block run side by side, with the same results as one after the other."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.homefs import latency
from mig.kernel import syscalls


def test_results_keep_their_order_and_threads_the_callers_credentials() -> None:
    def call(n: int) -> tuple[int, int]:
        time.sleep(0.002 * (n % 3))
        return syscalls.setfsuid(-1), threading.get_ident()

    def as_user() -> list[tuple[int, tuple[int, int]]]:
        syscalls.setfsuid(1000)
        return latency.apply(call, range(100))

    with ThreadPoolExecutor(1) as thread:
        results = thread.submit(as_user).result()
    assert [(n, uid) for n, (uid, _) in results] == [(n, 1000) for n in range(100)]
    assert len({ident for _, (_, ident) in results}) > 1


@pytest.mark.parametrize("failing", [0, 90])
def test_a_failed_call_raises(failing: int) -> None:
    with pytest.raises(ZeroDivisionError):
        latency.where(lambda n: time.sleep(0.002) or 1 / (n - failing) > 0, range(100))
