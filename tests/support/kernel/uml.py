"""A kernel of a test's own on this machine's files: user-mode Linux, a program like any other.

It has all controllers of cgroup v2, whatever this machine has, and nothing that is done in it stays.  Files can only be read, but in /run.
"""

from __future__ import annotations

import ctypes
import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

_UNPACKED = Path(sys.prefix) / "uml/usr/bin/linux.uml"
KERNEL = _UNPACKED if _UNPACKED.exists() else Path("/usr/bin/linux.uml")
_REPO = Path(__file__).parents[3]
_FINIT_MODULE = 313
_INIT = """#!/bin/sh
export PATH=/usr/sbin:/usr/bin:/sbin:/bin PYTHONPATH={paths}
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t tmpfs run /run
mount -t cgroup2 groups /sys/fs/cgroup
{python} -B {program} && echo ALL RIGHT
echo o > /proc/sysrq-trigger
sleep 1000
"""


def run(program: str, directory: Path) -> str:
    """Boot, run this Python program as root, and power off.  Returns its output, or fails with that if it did not end well."""
    assert KERNEL.exists(), f"{KERNEL} is missing: tools/omdev/setup/bootstrap.sh test"
    (directory / "program.py").write_text(textwrap.dedent(program))
    init = directory / "init"
    paths = ":".join(str(_REPO / d) for d in (".", "daemon", "tools"))
    init.write_text(_INIT.format(paths=paths, python=sys.executable, program=directory / "program.py"))
    init.chmod(0o755)
    argv = [KERNEL, "mem=512M", "rootfstype=hostfs", "rootflags=/", "ro", "quiet", f"init={init}", f"uml_dir={directory}/", "con=null",
            "con0=null,fd:1"]  # fmt: skip
    env = {**os.environ, "TMPDIR": str(directory)}
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", env=env)
    assert "ALL RIGHT" in done.stdout, done.stdout[-5000:] + done.stderr[-1000:]
    return done.stdout


def load(*modules: str) -> None:
    """Load these kernel modules, and those that they need.  Only for the program of :func:`run`, and only once."""
    files = {file.stem: file for file in (KERNEL.parents[1] / "lib/uml/modules").rglob("*.ko")}

    def load_one(name: str) -> None:
        if (file := files.pop(name, None)) is not None:
            with file.open("rb") as f:
                for needed in re.findall(rb"depends=([^\0]*)", f.read())[0].decode().split(","):
                    load_one(needed)
                assert not ctypes.CDLL(None).syscall(_FINIT_MODULE, f.fileno(), b"", 0), name

    for module in modules:
        load_one(module)
