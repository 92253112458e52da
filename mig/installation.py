"""Detects how the project was installed, and names the command that repairs such an installation.

This module and its imports use only the standard library, because setup runs before any dependency is installed.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Literal

from mig import paths

Kind = Literal["clone", "package", "python"]
"""The kinds of installation: a clone with the ``.venv`` of ``make env``, the Debian package, or an installation by pip or pipx."""
PACKAGE = "openmosix-userspace"
"""The name of the Debian package."""
_DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def kind(prefix: Path | None = None, modules: Path | None = None) -> Kind:
    """The kind of this installation, or of one below ``prefix`` whose Python packages are in ``modules``."""
    prefix, modules = prefix or paths.prefix(), modules or paths.MODULES
    if modules.is_relative_to(paths.SYSTEM_VENV):
        return "package"
    if prefix.name == ".venv" and os.path.exists(prefix.parent / "tools/omdev/setup/bootstrap.sh"):  # Path.exists raises on a dead mount
        return "clone"
    return "python"


def remedy(lacks: Literal["helpers", "criu"]) -> str:
    """Return the advice for missing compiled helpers or an unsuitable CRIU, as a clause such as "run `make env`"."""
    which = kind()
    if which == "clone":
        return "run `make env`"
    if which == "package" and lacks == "helpers":
        return f"run `apt-get install --reinstall {PACKAGE}`"
    return f"run `{setup()}`"


def setup() -> str:
    """Return the command line of ``mosctl setup``, with the full path if the default PATH does not find it."""
    import shlex
    import shutil

    ours = paths.prefix() / "bin" / "mosctl"
    if not ours.exists():
        return f"{shlex.quote(sys.executable)} -m omtools.setup"
    found = shutil.which("mosctl", path=_DEFAULT_PATH)
    return f"{'mosctl' if found and os.path.realpath(found) == os.path.realpath(ours) else shlex.quote(str(ours))} setup"
