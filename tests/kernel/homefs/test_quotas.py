"""A quota is the error of a write although the guest writes behind, and all that it has seen succeed is in its file."""

import json

import pytest

from tests.support.kernel import uml
from tests.support.kernel.quota_cases import FILES, LIMIT

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    said = uml.run("from tests.support.kernel.quota_cases import main; main()", tmp_path_factory.mktemp("uml"))
    return json.loads(next(line for line in said.splitlines() if line.startswith("{")))


@pytest.mark.parametrize(("case", "room"), [("user", LIMIT), ("group", LIMIT), ("rival", 2 << 20)])
def test_the_guest_can_use_all_of_its_quota_and_no_more(found, case, room):
    outcome = found[case]
    assert (outcome["error"], outcome["behind"], outcome["killed"]) == ("EDQUOT", True, False)
    assert room - (64 << 10) < outcome["count"] == outcome["size"] <= room


def test_the_reserve_yields_its_inode(found):
    assert (found["files"]["error"], found["files"]["count"]) == ("EDQUOT", FILES - 2)  # its directory and its open file


def test_a_quota_that_is_lowered_below_the_usage_is_reported(found):
    assert found["lowered"]["killed"]
