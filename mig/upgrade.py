"""Entry points for agents and keepers of an older version, which outlive an upgrade and start helpers by their old module names.

Such a caller may have forked, with its own version of every module still imported. New code must not be mixed with those, so the
helper is always executed in a fresh interpreter. This module imports only the standard library for the same reason.
"""

from __future__ import annotations

import os
import sys
from typing import NoReturn


def exec_helper(module: str) -> NoReturn:
    """Replace this process with ``python -m module``, keeping its arguments and inheritable descriptors."""
    os.execv(sys.executable, [sys.executable, "-m", module, *sys.argv[1:]])
