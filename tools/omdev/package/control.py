"""Writes the package's control data: name, version, dependencies, conffiles, checksums and maintainer scripts."""

from __future__ import annotations

import hashlib
import re
import subprocess
import time
from pathlib import Path

from omtools.setup import system_python
from omtools.setup.base import run

import mig

NAME = "openmosix-userspace"
SCRIPTS = Path(__file__).parent / "debian"
OTHERS = "iproute2, procps, init-system-helpers, libpam-runtime, libstdc++6"
"""Python is not among them, because the distributions have no package of this version. The preinst script looks for it."""
LIBRARIES = {"GLIBC": "libc6 (>= {})", "OPENSSL": "libssl3t64 (>= {0}) | libssl3 (>= {0})"}
"""Maps symbol version prefixes to library dependencies. OpenSSL 3's package was renamed in Debian 13 and Ubuntu 24.04."""

CONTROL = """\
Package: {name}
Version: {version}
Architecture: amd64
Section: admin
Priority: optional
Maintainer: openMosix in userspace <root@localhost>
Installed-Size: {size}
Depends: {depends}
Recommends: criu (>= 4.1), python3-pycriu
Suggests: cockpit, debian-archive-keyring, dnsmasq-base, fuse3, keepalived, mmdebstrap, nftables, squashfs-tools
Description: running processes move between machines, and nobody notices
 A pool of ordinary machines that behaves like one. A process that has been
 moved keeps its PID, its terminal, files, pipes, signals and exit status at
 home, while it computes elsewhere. No patched kernel, no recompiled program,
 no central server.
 .
 After the installation a CRIU that suits the kernel is put in place: the
 distribution's, or a newer one from the same mirror.
"""


def version(root: Path) -> tuple[str, int]:
    """Return the package's version and the Unix time of its source.

    A release has its plain number. Any other build appends the time of its last commit, or of the build if there are uncommitted
    changes, so that a later build is an upgrade.
    """

    def git(*words: str) -> str:
        done = subprocess.run(["git", "-C", root, *words], capture_output=True, text=True)
        return done.stdout.strip() if done.returncode == 0 else ""

    try:
        committed = git("log", "-1", "--format=%ct")
    except FileNotFoundError:
        committed = ""
    if not committed:
        return mig.__version__, int((root / "pyproject.toml").stat().st_mtime)
    changed = git("status", "--porcelain")
    if not changed and f"v{mig.__version__}" in git("tag", "--points-at", "HEAD").split():
        return mig.__version__, int(committed)
    when = int(time.time()) if changed else int(committed)
    return f"{mig.__version__}+{time.strftime('%Y%m%d.%H%M%S', time.gmtime(when))}", when


def depends(tree: Path) -> str:
    """Return the package's Depends field, with minimum versions."""
    helpers = [f for f in (tree / "usr/libexec/mig").iterdir() if f.suffix != ".py"]
    newest: dict[str, tuple[int, ...]] = {}
    for program in (*helpers, *system_python.below(tree, system_python.MODULES).rglob("*.so*")):
        for library, number in re.findall(r" (GLIBC|OPENSSL)_([\d.]+)$", run(["objdump", "-p", program]), re.MULTILINE):
            newest[library] = max(newest.get(library, ()), tuple(int(n) for n in number.split(".")))
    libraries = [LIBRARIES[name].format(".".join(map(str, newest[name]))) for name in sorted(newest)]
    return ", ".join([OTHERS, *libraries])


def write(tree: Path, version: str) -> None:
    """Write ``DEBIAN`` for what is laid out in ``tree``."""
    files = sorted(f for f in tree.rglob("*") if f.is_file() and not f.is_symlink())
    size = sum(f.stat().st_size + 1023 >> 10 for f in files)
    directory = tree / "DEBIAN"
    directory.mkdir()
    (directory / "control").write_text(CONTROL.format(name=NAME, version=version, size=size, depends=depends(tree)))
    (directory / "conffiles").write_text("".join(f"/{f.relative_to(tree)}\n" for f in files if f.is_relative_to(tree / "etc")))
    sums = ((hashlib.md5(f.read_bytes(), usedforsecurity=False).hexdigest(), f.relative_to(tree)) for f in files)
    (directory / "md5sums").write_text("".join(f"{digest}  {name}\n" for digest, name in sums if name.parts[0] != "etc"))
    (directory / "triggers").write_text("interest-noawait /usr/sbin/criu\n")
    link_python = (SCRIPTS / "link_python.sh").read_text().replace("@VERSION@", system_python.VERSION)
    for script in ("preinst", "postinst", "prerm", "postrm"):
        (directory / script).write_text((SCRIPTS / script).read_text().replace("@LINK_PYTHON@", link_python))
        (directory / script).chmod(0o755)
