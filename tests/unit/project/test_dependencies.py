"""What the product imports is what it says that it depends on: a developer's machine may have more."""

from __future__ import annotations

import ast
import sys
import tomllib
from pathlib import Path

from tests.support.imports import imports_of

ROOT = Path(__file__).parents[3]
CALLED = {"google": "protobuf", "nacl": "pynacl", "prometheus_client": "prometheus-client", "zmq": "pyzmq"}
"""Packages whose modules have another name."""
OWN = {"mig", "omdiscd", "omtools"}


def imported() -> set[str]:
    found = set()
    for file in [f for d in ("mig", "daemon", "tools/omtools") for f in (ROOT / d).rglob("*.py")]:
        for node in imports_of(file):
            names = [a.name for a in node.names] if isinstance(node, ast.Import) else []
            if isinstance(node, ast.ImportFrom) and node.module and not node.level:
                names = [node.module]
            found |= {name.partition(".")[0] for name in names}
    return found - OWN - sys.stdlib_module_names


def test_every_import_is_a_dependency() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    told = {d.partition(">")[0] for d in project["dependencies"]}
    assert {CALLED.get(name, name) for name in imported()} - {"pycriu"} <= told
