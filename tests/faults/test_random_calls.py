"""A process tree that makes random system calls gets the same results as one that is never moved, checkpointed or restarted."""

from __future__ import annotations

import pytest

from tests.support.lab import differential

FAMILIES = {
    *("tree", "threads", "signals", "timers", "pidfds", "attributes"),
    *("files", "directories", "names", "copies", "locks", "times", "reopen", "memfds", "memory", "large"),
    *("pipes", "unix", "sockets", "events"),
}
"""The other families depend on timing, or create states that a move refuses. They are for runs by hand."""
THOROUGH_SEEDS, SEEDS = 1, 12


def _cases():
    for number, route in enumerate(differential.ROUTES):
        for n in range(SEEDS):
            mark = pytest.mark.thorough if n < THOROUGH_SEEDS else pytest.mark.long
            yield pytest.param(route, 100 * number + n, marks=mark, id=f"{','.join(route)}-{n}")


@pytest.mark.parametrize(("route", "seed"), list(_cases()))
def test_its_results_are_those_of_an_unmoved_tree(lab, route, seed):
    weights = differential.install(lab.lab)
    outcome = differential.compare(lab.lab, differential.script(seed, weights, FAMILIES, route))
    assert not outcome.differences and outcome.status == 0, outcome.describe()
    assert not outcome.refusals
