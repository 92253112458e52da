"""Keep a helper from importing Python modules from another machine's files.

``shlex`` and ``shutil`` are loaded here because :func:`mig.installation.setup` imports them late, for the hint of a failed dump or restore.
"""

from __future__ import annotations

import shlex  # noqa: F401
import shutil  # noqa: F401
import sys
from importlib.machinery import BuiltinImporter, FrozenImporter


def forbid_more() -> None:
    """Make every later import of a module that is not loaded yet, and not part of the interpreter, raise ``ImportError``.

    Call this before the root directory becomes a cell's. There ``sys.path`` leads to home's files, which would run as this node's root.
    """
    sys.meta_path[:] = [BuiltinImporter, FrozenImporter]
