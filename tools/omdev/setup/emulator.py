"""Provides qemu for the tests on virtual machines: the system's if it is new enough, else a newer one that is unpacked, not installed.

Up to version 7, its software emulation occasionally corrupts CPU flags, and Linux panics.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from datetime import date
from pathlib import Path

from omtools.setup import debian
from omtools.setup.base import SetupError, run, say
from omtools.setup.criu import PrivateApt

from omdev.setup.clone import VENV

HOME = VENV / "qemu"
_PROGRAM, _LEAST = "qemu-system-x86_64", 8
_START = """#!/bin/sh
# The unpacked emulator with its own loader, libraries, parts and firmware.
here={root}
export QEMU_MODULE_DIR=$here/usr/lib/x86_64-linux-gnu/qemu
exec $here/{loader} --library-path {libraries} $here/usr/bin/{program} -L $here/usr/share/qemu -L $here/usr/share/seabios "$@"
"""


def fetch() -> None:
    """Put ``qemu-system-x86_64`` into HOME."""
    if (HOME / _PROGRAM).exists():
        return
    shutil.rmtree(HOME, ignore_errors=True)
    system = shutil.which(_PROGRAM)
    if system:
        version = re.search(r"version (\d+)", subprocess.run([system, "--version"], capture_output=True, text=True, check=True).stdout)
        if version and int(version[1]) >= _LEAST:
            HOME.mkdir(parents=True)
            (HOME / _PROGRAM).symlink_to(system)
            return
    release = debian.os_release()
    with tempfile.TemporaryDirectory(prefix="mig-qemu-", dir="/var/tmp") as scratch:
        for suite in dict.fromkeys(filter(None, [release.get("VERSION_CODENAME"), *debian.newer_suites(release, date.today())])):
            private = PrivateApt(Path(scratch) / suite, debian.main_source(), suite)
            version = re.match(r"(?:\d+:)?(\d+)", private.candidate("qemu-system-x86"))
            if version and int(version[1]) >= _LEAST:
                say(f"fetching qemu {version[1]} of {suite} for the tests on virtual machines (unpacked, not installed)")
                _unpack(private)
                return
    raise SetupError(f"no qemu of version {_LEAST} or newer was found", "install qemu-system-x86 by hand, then run it again")


def _unpack(private: PrivateApt) -> None:
    run(["apt-get", "-c", private.where / "apt.conf", "-qq", "-y", "--download-only", "install", "qemu-system-x86"])
    new = HOME.with_name("qemu.new")
    shutil.rmtree(new, ignore_errors=True)
    for deb in sorted((private.where / "cache" / "archives").glob("*.deb")):
        run(["dpkg-deb", "-x", deb, new])
    loader = next(p for p in new.rglob("ld-linux-x86-64.so.2") if not p.is_symlink()).relative_to(new)
    libraries = ":".join(sorted({f"$here/{p.parent.relative_to(new)}" for p in new.rglob("*.so.*") if not p.is_symlink()}))
    (new / _PROGRAM).write_text(_START.format(root=HOME, loader=loader, libraries=libraries, program=_PROGRAM))
    (new / _PROGRAM).chmod(0o755)
    new.rename(HOME)
