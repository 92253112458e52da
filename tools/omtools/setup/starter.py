"""Installs the compiled ``mosrun`` (``mig/mosrun.c``), which starts much faster than the interpreter.

It replaces the installed Python script. The script is kept beside the helpers, and handles everything but an ordinary start.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

COMMAND = "mosrun"


def put(commands: Path, libexec: Path) -> None:
    """Replace the script ``commands/mosrun`` with a symlink to the compiled helper. Does nothing if it is missing or already a symlink."""
    script = commands / COMMAND
    if script.is_symlink() or not script.exists():
        return
    kept = libexec / f"{COMMAND}.py"
    new = kept.with_suffix(".new")
    shutil.copy(script, new)
    os.replace(new, kept)
    new = script.with_suffix(".new")
    new.unlink(missing_ok=True)
    new.symlink_to(os.path.relpath(libexec / COMMAND, commands))
    os.replace(new, script)
