"""A guest triggers home's automounts, also after it has listed their mount points."""

import json

import pytest

from tests.support.kernel import uml

pytestmark = pytest.mark.thorough


def test_a_guest_never_sees_an_unmounted_directory(tmp_path):
    said = uml.run("from tests.support.kernel.autofs_cases import main; main()", tmp_path)
    found = json.loads(next(line for line in said.splitlines() if line.startswith("{")))
    assert found == {"mounts": 0, "direct": ["f"], "indirect/browsed": ["f"], "indirect/hidden": ["f"], "unknown": "ENOENT"}
