"""The virtual environment of a system-wide installation, as the Debian package and the boot image have it.

The distributions' own Python is too old, and their libraries are built for that one.
"""

from __future__ import annotations

import importlib.metadata
import os
import re
import shutil
import sys
import sysconfig
from pathlib import Path

from mig import paths
from omtools.setup.base import SetupError, run

VERSION = sysconfig.get_python_version()
PYTHON = paths.SYSTEM_VENV / "bin" / "python"
MODULES = paths.SYSTEM_VENV / "lib" / f"python{VERSION}" / "site-packages"
SCRIPT = f"""\
#!{PYTHON}
import sys

from {{module}} import {{function}}

sys.exit({{function}}())
"""
"""The template of a command in /usr/bin."""
_UNUSED = "site-packages", "test", "idlelib", "tkinter", "_tkinter*", "turtledemo", "ensurepip", "config-*", "*.opt-?.pyc"
"""The parts of the standard library that a node does not need."""


def below(root: Path, path: Path) -> Path:
    """Return where the absolute ``path`` lies in the system at ``root``."""
    return root / path.relative_to("/")


def copy_interpreter(root: Path) -> Path:
    """Copy the running Python into the system at ``root``, and return its command there.

    Every file keeps its path, because the interpreter may have that compiled in. Raises :class:`SetupError` if the copy does not run.
    """
    program, stdlib = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib")).resolve()
    _make_directory(below(root, stdlib))
    shutil.copytree(stdlib, below(root, stdlib), ignore=shutil.ignore_patterns(*_UNUSED), ignore_dangling_symlinks=True, dirs_exist_ok=True)
    extensions = [stdlib / "lib-dynload" / f.name for f in below(root, stdlib).glob("lib-dynload/*.so")]
    libraries = re.findall(r"=> (/.*) \(0x", run(["ldd", program, *extensions]))
    for file in {program, *(Path(os.path.normpath(library)) for library in libraries)}:
        _copy_missing(file, below(root, file))
    command = Path(f"/usr/local/bin/python{VERSION}")
    if command != program:
        below(root, command).symlink_to(program)
    hint = f"does {program} need a newer C library than that system has? Then install openMosix with a Python that does not"
    run(["chroot", root, command, "-I", "-c", "import ctypes, ssl"], hint=hint)
    run(["chroot", root, command, "-I", "-m", "compileall", "-q", stdlib])
    return command


def copy_dependencies(project: importlib.metadata.Distribution, into: Path) -> None:
    """Copy the installed libraries that ``project`` requires, directly or not, into the directory ``into``."""
    for requirement in project.requires or ():
        name, marker = re.split(r"[^\w.-]", requirement, maxsplit=1)[0], requirement.partition(";")[2]
        if "extra" in marker:
            continue
        try:
            library = importlib.metadata.distribution(name)
        except importlib.metadata.PackageNotFoundError:
            if marker:  # for another platform
                continue
            raise SetupError(f"the Python library {name} is missing", "install openMosix again") from None
        for file in library.files or ():
            if not {"..", "__pycache__"} & set(file.parts):
                _copy_missing(Path(file.locate()), into / file)
        copy_dependencies(library, into)


def _copy_missing(source: Path, target: Path) -> None:
    if not os.path.lexists(target):
        _make_directory(target.parent)
        shutil.copyfile(source, target)
        target.chmod(0o755 if source.stat().st_mode & 0o100 else 0o644)


def _make_directory(directory: Path) -> None:
    """Create ``directory`` and its parents for all users, whatever the umask."""
    if not directory.is_dir():
        _make_directory(directory.parent)
        directory.mkdir()
        directory.chmod(0o755)
