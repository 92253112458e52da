"""Paths within this clone."""

from __future__ import annotations

import compileall
from pathlib import Path

from omtools.setup.base import Installation

ROOT = Path(__file__).resolve().parents[3]
VENV = ROOT / ".venv"
STAMPS = VENV / "setup"
PLACE = Installation(VENV / "bin" / "python", VENV / "libexec" / "mig")


def compile_sources() -> None:
    """Byte-compile the sources once; with PYTHONDONTWRITEBYTECODE set, every interpreter would otherwise compile them again."""
    for directory in ("mig", "daemon", "tools"):
        compileall.compile_dir(ROOT / directory, quiet=1)
