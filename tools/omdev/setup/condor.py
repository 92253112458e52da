"""Provides Debian 13's HTCondor for the tests, unpacked with its own C library, because Debian 12 has no package of it."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from omtools.setup import debian
from omtools.setup.base import put_stamp, run, say, stamped
from omtools.setup.criu import PrivateApt

from omdev.setup.clone import STAMPS, VENV

HOME = VENV / "condor"
_SUITE = "trixie"
_PROGRAMS = "master collector negotiator schedd startd shadow starter procd shared_port submit q qedit status rm suspend continue history"
"""The programs, without ``condor_``, that the tests use. They start each other by path, so each must name its own loader."""


def fetch() -> None:
    """Unpack HTCondor into HOME unless it is there. Raises :class:`SetupError`."""
    if stamped(STAMPS / "condor", f"{HOME} {_PROGRAMS}") and HOME.is_dir():
        return
    say(f"fetching HTCondor of {_SUITE} for the tests (unpacked, not installed)")
    shutil.rmtree(HOME, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix="mig-condor-", dir="/var/tmp") as scratch:
        PrivateApt(Path(scratch), debian.main_source(), _SUITE)
        run(["apt-get", "-c", Path(scratch, "apt.conf"), "-qq", "-y", "--download-only", "install", "condor"])
        for deb in sorted(Path(scratch, "cache", "archives").glob("*.deb")):
            run(["dpkg-deb", "-x", deb, HOME])
    libraries = [HOME / "usr/lib" / below for below in ("x86_64-linux-gnu", "", "condor")]
    for name in _PROGRAMS.split():
        (program,) = [p for place in ("bin", "sbin", "libexec/condor") if (p := HOME / "usr" / place / f"condor_{name}").exists()]
        run(["patchelf", "--force-rpath", "--set-rpath", ":".join(map(str, libraries)), program])
        run(["patchelf", "--set-interpreter", libraries[0] / "ld-linux-x86-64.so.2", program])
    put_stamp(STAMPS / "condor", f"{HOME} {_PROGRAMS}")
