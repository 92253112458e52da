"""The virtual environment ``.venv``, with the project in it as an editable install."""

from __future__ import annotations

import hashlib
import subprocess
import sys

from omtools.setup.base import SetupError, need_root, put_stamp, run, say, stamped
from omtools.setup.system_python import VERSION

from omdev import share_files
from omdev.setup.clone import PLACE, ROOT, STAMPS, VENV

_HINT = "is the network there, and does this machine's pip configuration (`pip config list`) name an index that answers?"


def create() -> None:
    """Make an empty environment, unless there is one that works. This deletes everything in its directory."""
    if _is_current():
        return
    need_root("to set up the virtual environment")
    if not _works():
        say(f"creating {VENV}")
        run([sys.executable, "-m", "venv", "--clear", VENV], hint=f"on Debian and Ubuntu: apt-get install python{VERSION}-venv")


def install() -> None:
    """Install the project, and again after pyproject.toml has changed or the clone was moved."""
    share_files.write(ROOT / "docs" / "man", VENV / "share", "openmosix-userspace")  # an editable install has none
    if not _is_current():
        say("installing the project and its Python packages")
        run([PLACE.python, "-m", "pip", "install", "-q", "--disable-pip-version-check", "-e", f"{ROOT}[test]"], hint=_HINT)
        if not _works():
            raise SetupError(f"{PLACE.python} does not run", f"remove {VENV} and run it again")
        put_stamp(STAMPS / "python", _key())
    _lead_here()


def _key() -> str:
    return f"{hashlib.sha256((ROOT / 'pyproject.toml').read_bytes()).hexdigest()} {ROOT} {VERSION}"


def _is_current() -> bool:
    return stamped(STAMPS / "python", _key()) and PLACE.python.exists()


def _lead_here() -> None:
    """Put the sources on the interpreter's path with a .pth file; setuptools' finder would add 10 ms to every start."""
    for packages in (VENV / "lib").glob("python3*/site-packages"):
        (packages / "omdev.pth").write_text(f"{ROOT}\n{ROOT}/daemon\n{ROOT}/tools\n")
        for finder in packages.glob("__editable__.*.pth"):
            finder.unlink()


def _works() -> bool:
    """Return whether the environment's interpreter runs, has our version and belongs to this clone (a copy keeps the old paths)."""
    probe = "import sys, sysconfig, pip; print(sys.prefix, sysconfig.get_python_version())"
    try:
        done = subprocess.run([VENV / "bin" / "python", "-c", probe], capture_output=True, text=True, stdin=subprocess.DEVNULL)
    except OSError:
        return False
    return done.returncode == 0 and done.stdout.strip() == f"{VENV} {VERSION}"
