"""No two modules or packages need each other: whoever reads one can leave those alone that use it."""

from __future__ import annotations

import ast
from collections import defaultdict
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from tests.support.imports import imports_of

ROOT = Path(__file__).parents[3]
SOURCES = {"mig": ROOT, "omdiscd": ROOT / "daemon", "omtools": ROOT / "tools", "omdev": ROOT / "tools"}


def _modules(package: str) -> dict[str, Path]:
    root = SOURCES[package]
    files = {f.relative_to(root).with_suffix(""): f for f in (root / package).rglob("*.py")}
    return {".".join(p.parts).removesuffix(".__init__"): f for p, f in files.items()}


def _imported(file: Path, modules: dict[str, Path]) -> set[str]:
    """The modules that a file imports anywhere in it, also for its annotations only."""
    names: set[str] = set()
    for node in imports_of(file):
        if isinstance(node, ast.Import):
            names.update(a.name for a in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{file}:{node.lineno} imports relatively"
            names.update(full if (full := f"{node.module}.{a.name}") in modules else str(node.module) for a in node.names)
    return names & modules.keys()


def _no_circle(needs: dict[str, set[str]]) -> None:
    try:
        TopologicalSorter(needs).prepare()
    except CycleError as e:
        pytest.fail("imported in a circle: " + " <- ".join(e.args[1]), pytrace=False)


@pytest.mark.parametrize("package", SOURCES)
def test_nothing_is_imported_in_a_circle(package: str) -> None:
    """Neither modules nor rooms: packages below ``package``, and modules beside them."""
    modules = _modules(package)
    assert len(modules) > 20, "the source was found"
    imports = {name: _imported(file, modules) for name, file in modules.items()}
    _no_circle(imports)
    rooms: dict[str, set[str]] = defaultdict(set)
    for name, needed in imports.items():
        room = _room(name)
        rooms[room] |= {_room(m) for m in needed} - {room, package}
    _no_circle(rooms)


def _room(module: str) -> str:
    return ".".join(module.split(".")[:2])


def test_what_is_installed_does_without_what_only_a_clone_has() -> None:
    clones = _modules("omdev")
    for package in ("mig", "omdiscd", "omtools"):
        for name, file in _modules(package).items():
            assert not _imported(file, clones), name


def test_tests_share_code_only_through_support() -> None:
    for file in (ROOT / "tests").rglob("*.py"):
        for node in imports_of(file):
            if isinstance(node, ast.ImportFrom):
                assert ".test_" not in f".{node.module}", f"{file}:{node.lineno} imports a test module: move that to tests/support"
