"""The top level of ``mosctl setup``: finds what this installation lacks on this machine, and installs only that."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from mig import binaries as binaries
from mig import installation, paths
from omtools.setup import criu, criu_origin, debian, helpers, isolation, starter
from omtools.setup.base import Installation, SetupError, say
from omtools.web import install as page

_FUSE = "/dev/fuse"


def here() -> Installation:
    """Return the paths of the running installation."""
    return Installation(Path(sys.executable), paths.libexec())


def lacks(place: Installation) -> list[str]:
    """Describe what the installation is missing, without changing anything."""
    found = []
    if stale := _stale(place):
        found.append(f"compiled helpers: {', '.join(stale)}")
    if packages := debian.missing(_packages(stale)):
        found.append(f"packages: {' '.join(packages)}")
    if not os.path.exists(_FUSE):
        found.append(_FUSE)
    if _lacks_page(place):
        found.append(f"the page for Cockpit in {page.local_directory()}")
    if not criu.suits(place):
        found.append(f"a CRIU that was tried on kernel {os.uname().release}")
    elif changed := criu_origin.changed(place.libexec / "criu"):
        found.append(f"the system's update of {changed[0]}, in the private CRIU")
    return found


def bring(place: Installation) -> None:
    """Install whatever is missing, printing each step. Raises :class:`SetupError`."""
    stale = _stale(place)
    if _packaged():
        if stale:  # they came with the package, and dpkg would not know of others
            raise SetupError(f"missing in {place.libexec}: {', '.join(stale)}", installation.remedy("helpers"))
    else:
        debian.install(_packages(stale))
        helpers.build(place.libexec)
        starter.put(paths.prefix() / "bin", place.libexec)
        isolation.isolate_installed(place.python, paths.prefix() / "bin", place.libexec)
    if _lacks_page(place):
        say(f"installing the page for Cockpit in {page.local_directory()}")
        page.write(page.local_directory(), place.python)
    debian.load_fuse()
    criu.install(place)
    if not os.path.exists(_FUSE):
        raise SetupError(f"there is no {_FUSE}; all else is in place", "in a container: its settings have to allow the device")


def closed(place: Installation) -> str:
    """Return the directory above this installation that other users cannot enter, so that only root can run the commands; "" if none."""
    for part in (place.python.parent, place.python.resolve().parent, place.libexec):
        for d in (*reversed(part.parents), part):
            if d.is_dir() and not d.stat().st_mode & 0o001:
                return str(d)
    return ""


def _packaged() -> bool:
    return installation.kind() == "package"


def _lacks_page(place: Installation) -> bool:
    """Return whether the web page is wanted here and is missing or outdated.  The Debian package brings its own."""
    return not _packaged() and page.is_wanted() and not page.is_current(page.local_directory(), place.python)


def _stale(place: Installation) -> list[str]:
    if _packaged():
        return [n for n in binaries.SOURCES if not (place.libexec / n).exists()]
    return helpers.stale(place.libexec)


def _packages(stale: list[str]) -> debian.Signs:
    """Return the packages to install: none for a dpkg installation, and a compiler only if helpers are ``stale``."""
    return {} if _packaged() else {**debian.RUN, **(debian.COMPILE if stale else {})}
