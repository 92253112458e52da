"""Makes users' commands ignore ``PYTHONHOME`` and ``PYTHONPATH``, which are meant for the user's own programs.

Environment modules and studio software set them for another Python, whose libraries our interpreter cannot load. Only an option in the
script's first line helps, because the interpreter fails before it runs any code. A job of ``mosrun`` still gets the variables.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

COMMANDS = "migrate", "mosbatch", "mosctl", "mosmon", "mosps", "mosrun"
"""Not omdiscd, which may find a policy plug-in through ``PYTHONPATH``."""
_INTERPRETER = re.compile(rb"""\A(#!\S+/python[\d.]*(?=\n)|#!/bin/sh\n'''exec' .*python[\d.]*"?(?= "\$0"))""")
"""The interpreter without options. pip uses the second form for a path that is long or has spaces."""


def with_options(script: bytes, options: bytes) -> bytes:
    """Return ``script`` with ``options`` for its interpreter, unless it has some or is no Python script."""
    return _INTERPRETER.sub(lambda found: found[0] + b" " + options, script)


def isolate(commands: Path, libexec: Path, options: bytes = b"-E") -> None:
    """Give ``options`` to the interpreter of each command in ``commands``, and of mosrun's script in ``libexec``. Idempotent."""
    for script in _scripts(commands, libexec):
        shutil.copy(script, new := script.with_suffix(".new"))
        new.write_bytes(with_options(script.read_bytes(), options))
        os.replace(new, script)


def isolate_installed(python: Path, commands: Path, libexec: Path) -> None:
    """Call :func:`isolate`, unless ``python`` needs ``PYTHONPATH`` to find the project, as after ``pip install --prefix``."""
    probe = [str(python), "-EP", "-c", "import omtools.client"]
    if _scripts(commands, libexec) and not subprocess.run(probe, stdin=subprocess.DEVNULL, capture_output=True).returncode:
        isolate(commands, libexec)


def _scripts(commands: Path, libexec: Path) -> list[Path]:
    """Return the scripts whose interpreter has no options yet."""
    files = [*(commands / name for name in COMMANDS), libexec / "mosrun.py"]
    return [f for f in files if f.is_file() and not f.is_symlink() and _INTERPRETER.match(f.read_bytes())]
