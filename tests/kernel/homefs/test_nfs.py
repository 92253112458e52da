"""A guest whose files are on real NFS with root_squash gets the results that it would at home."""

import json

import pytest

from tests.support.kernel import uml
from tests.support.kernel.nfs_cases import OTHERS, REMOVALS

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    said = uml.run("from tests.support.kernel.nfs_cases import main; main()", tmp_path_factory.mktemp("uml"))
    return json.loads(next(line for line in said.splitlines() if line.startswith("{")))


@pytest.mark.parametrize("case", REMOVALS | OTHERS)
def test_the_output_is_as_at_home(found, case):
    assert found[case] == (REMOVALS | OTHERS)[case][1]


@pytest.mark.parametrize("case", REMOVALS)
def test_an_undo_log_changes_nothing(found, case):
    assert found[f"{case}, logged"] == REMOVALS[case][1]


def test_removals_are_undone(found):
    assert (found["errors"], found["conflicts"], found["after"]) == ("", [], found["before"])
