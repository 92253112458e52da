"""The IDs with which a guard's or a part's file server executes requests."""

from dataclasses import replace

import pytest

from mig.homefs.guest import Guest
from mig.inspect.rights import words
from mig.model import ProcessFacts, Rights

FACTS = ProcessFacts(7, 0, "boot", "job", 1000, 1000, 1, 7, 7, 0, 0, [7], [7])


@pytest.mark.parametrize(("rights", "ids"), [(Rights(), None), (Rights(nice=-5), None), (Rights(caps=1 << 7), (1001, 1001))])
def test_only_a_capability_lets_a_user_act_as_another(rights, ids):
    assert Guest.from_facts(replace(FACTS, rights=rights, privileges=words(rights))).act_as(1001, 1001) == ids
