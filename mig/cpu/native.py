"""Compilers that are told to build for the CPU on which they run (``-march=native``).

On another CPU they build for that one. The program may then not run at home, and objects from several nodes may disagree about the
layout of their types.
"""

from __future__ import annotations

import contextlib
import re

from mig.cpu import compatibility
from mig.kernel import procfs
from mig.model import NodeInfo

_OPTION = re.compile(rb"-m(arch|cpu)=native|(-C)?target-cpu=native|-xHost|-tp=(native|host)")


def option_of(pid: int) -> str:
    """Return such an option that the process has got, or "". Also "" if it has exited."""
    return next((argument.decode() for argument in (*_arguments(pid), *_driver_options(pid)) if _OPTION.fullmatch(argument)), "")


def suitable(pid: int, nodes: list[NodeInfo], me: NodeInfo) -> list[NodeInfo]:
    """Return ``nodes``, or only those with our CPU if process ``pid`` or a descendant has such an option, also within an argument."""
    same = [n for n in nodes if is_same_cpu(n, me)]
    with contextlib.suppress(ProcessLookupError):
        if len(same) < len(nodes) and any(_OPTION.search(argument) for p in procfs.tree(pid) for argument in _arguments(p)):
            return same
    return nodes


def is_same_cpu(node: NodeInfo, other: NodeInfo) -> bool:
    """Return whether a compiler finds the same instructions on both nodes."""
    a, b = compatibility.of(node, other), compatibility.of(other, node)
    return (a.features, a.unnamed) == (b.features, b.unnamed) if a and b else node.cpu == other.cpu


def _arguments(pid: int) -> list[bytes]:
    with contextlib.suppress(ProcessLookupError):
        return procfs.cmdline(pid)
    return []


def _driver_options(pid: int) -> list[bytes]:
    """Return the options of the GCC that has started the process, including those from response files."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        return next((entry.split(b"'") for entry in procfs.environment(pid) if entry.startswith(b"COLLECT_GCC_OPTIONS=")), [])
    return []
