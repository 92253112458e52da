"""The import statements of source files, for the checks of the whole project."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path


@cache
def imports_of(file: Path) -> tuple[ast.Import | ast.ImportFrom, ...]:
    """Return the file's import statements at any depth. Expressions, which are most of the tree, cannot contain one."""
    nodes: list[ast.AST] = [ast.parse(file.read_text())]
    for node in nodes:  # grows while we walk it
        nodes += [child for child in ast.iter_child_nodes(node) if not isinstance(child, ast.expr)]
    return tuple(node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom))
