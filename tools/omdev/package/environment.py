"""Stages the package's Python code: the project and its libraries in a virtual environment, and its links to the system's python3."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from omtools.setup import system_python
from omtools.setup.base import run

from omdev.package import control

_PACKAGES = ("mig", "daemon/omdiscd", "tools/omtools")
_DISTRIBUTION_MODULES = Path("/usr/lib/python3/dist-packages")
_OLDEST_DISTRIBUTION = 11
"""The minor version of Debian 12's python3."""
_SHIM = "mig/criu/shim.c"
_METADATA = """\
Metadata-Version: 2.1
Name: {name}
Version: {version}
Summary: {description}
"""
_FORWARDER = '''\
"""Agents and keepers that were started under the system's python3 outlive an upgrade, and look for this helper here."""

import os
import sys


def main():
    os.execv("{python}", ["{python}", "-m", "{module}", *sys.argv[1:]])


if __name__ == "__main__":
    main()
'''


def lay(source: Path, root: Path, project: dict[str, Any], version: str) -> None:
    """Stage the modules of the clone at ``source`` below ``root``. The maintainer scripts add the link to the machine's interpreter."""
    modules = system_python.below(root, system_python.MODULES)
    _libraries(project["dependencies"], modules)
    for package in _PACKAGES:
        shutil.copytree(source / package, modules / Path(package).name, ignore=shutil.ignore_patterns("__pycache__"))
    _metadata(modules / f"{control.NAME.replace('-', '_')}-{version}.dist-info", project, version)
    _plug_in_path(modules / "plug-ins.pth")
    _forwarders(modules, system_python.below(root, _DISTRIBUTION_MODULES))


def _libraries(requirements: list[str], into: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="mig-pip-") as venv:  # the interpreter itself may have no pip
        run([sys.executable, "-m", "venv", venv], hint=f"on Debian and Ubuntu: apt-get install python{system_python.VERSION}-venv")
        pip = [f"{venv}/bin/python", "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-compile"]
        run([*pip, "--target", into, *requirements], hint="does this machine's pip configuration (`pip config list`) name an index?")
    shutil.rmtree(into / "bin", ignore_errors=True)


def _metadata(info: Path, project: dict[str, Any], version: str) -> None:
    """Write the dist-info: the entry points name the policies, and ``mosctl netboot build`` copies the requirements."""
    info.mkdir()
    requirements = "".join(f"Requires-Dist: {d}\n" for d in project["dependencies"])
    (info / "METADATA").write_text(_METADATA.format_map({**project, "version": version}) + requirements, encoding="utf-8")
    (info / "INSTALLER").write_text("debian\n")  # pip then leaves it alone
    groups = {"console_scripts": project["scripts"], **project["entry-points"]}
    lines = (f"[{group}]\n" + "".join(f"{k} = {v}\n" for k, v in names.items()) for group, names in groups.items())
    (info / "entry_points.txt").write_text("\n".join(lines))


def _plug_in_path(file: Path) -> None:
    """Append the directories of the system's python3 to the module path, so that policy plug-ins installed there are found."""
    minors = range(sys.version_info.minor, _OLDEST_DISTRIBUTION - 1, -1)
    file.write_text("".join(f"/usr/local/lib/python3.{minor}/dist-packages\n" for minor in minors) + f"{_DISTRIBUTION_MODULES}\n")


def _forwarders(modules: Path, into: Path) -> None:
    """Stage what agents and keepers of an older package still open below ``into``: their helpers, and the source that they hash."""
    for helper in (modules / "mig").rglob("*.py"):
        if b'\nif __name__ == "__main__":' in helper.read_bytes():
            name = helper.relative_to(modules)
            (into / name).parent.mkdir(parents=True, exist_ok=True)
            (into / name).write_text(_FORWARDER.format(python=system_python.PYTHON, module=".".join(name.with_suffix("").parts)))
    (into / _SHIM).symlink_to(os.path.relpath(modules / _SHIM, (into / _SHIM).parent))
