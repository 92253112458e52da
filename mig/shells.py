"""Recognizes shells by the name of their program."""

from __future__ import annotations

_SHELLS = frozenset({"sh", "ash", "dash", "bash", "busybox", "zsh", "ksh", "ksh93", "mksh", "csh", "tcsh", "fish"})


def is_shell(name: str) -> bool:
    """Return whether a program with this file name is a shell."""
    return name.partition("-")[0] in _SHELLS  # bash-static, zsh-5.9
