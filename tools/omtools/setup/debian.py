"""Debian and Ubuntu packages: what is missing, and the machine's own package sources."""

from __future__ import annotations

import csv
import os
import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import Path

from omtools.setup.base import SetupError, need_root, run, say

Signs = Mapping[str, str]
"""A map from package names to a command or path whose presence shows that the package is installed; "" means ask dpkg."""
COMPILE: Signs = {"gcc": "gcc", "libc6-dev": "/usr/include/stdio.h", "libssl-dev": "/usr/include/openssl/ssl.h"}
RUN: Signs = {"iproute2": "ip", "procps": "ps", "util-linux": "unshare"}
_STATUS = Path("/var/lib/dpkg/status")
_UBUNTU = Path("/usr/share/distro-info/ubuntu.csv")
_ADMIN_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def _installed() -> set[str]:
    found = set()
    for paragraph in _STATUS.read_text(errors="replace").split("\n\n") if _STATUS.exists() else ():
        m = re.match(r"Package: (\S+)\nStatus: install ok installed", paragraph)
        if m:
            found.add(m.group(1))
    return found


def _is_present(sign: str) -> bool:
    if sign.startswith("/"):
        return os.path.exists(sign)
    return shutil.which(sign, path=f"{os.environ.get('PATH', '')}:{_ADMIN_PATH}") is not None


def missing(wanted: Signs) -> list[str]:
    """Return the packages in ``wanted`` that are not installed."""
    have = _installed() if "" in wanted.values() else set()
    return [p for p, sign in wanted.items() if (not _is_present(sign) if sign else p not in have)]


def install(wanted: Signs) -> None:
    """Install what is missing with apt."""
    absent = missing(wanted)
    if not absent:
        return
    need_root(f"to install packages: {' '.join(absent)}")
    if shutil.which("apt-get") is None:
        hint = "this is not Debian or Ubuntu: install what these packages hold by hand, then run it again"
        raise SetupError(f"these are missing: {' '.join(absent)}", hint)
    say(f"installing {' '.join(absent)}")
    _apt_install(absent, "see what apt says; `apt-get install` the packages by hand, then run it again")


def unpack(packages: Sequence[str], root: Path, purpose: str) -> None:
    """Replace ``root`` with the files of ``packages`` and their dependencies, as far as they are not installed.  Nothing is installed."""
    if shutil.which("apt-get") is None:
        raise SetupError(f"these are missing for {purpose}: {' '.join(packages)}", "install them by hand, then run it again")
    say(f"fetching {' '.join(packages)} for {purpose} (unpacked, not installed)")
    new, archives = root.with_name(f"{root.name}.new"), root.with_name(f"{root.name}.debs")
    for directory in (new, archives):
        shutil.rmtree(directory, ignore_errors=True)
    new.mkdir(parents=True)
    (archives / "partial").mkdir(parents=True)
    options = ["-o", f"Dir::Cache::archives={archives}", "-o", "APT::Sandbox::User=root", "--download-only"]
    _apt_install([*options, *packages], "see what apt says")
    for deb in sorted(archives.glob("*.deb")):
        run(["dpkg-deb", "-x", deb, new])
    shutil.rmtree(archives)
    shutil.rmtree(root, ignore_errors=True)
    new.rename(root)


def _apt_install(arguments: Sequence[str], hint: str) -> None:
    command = ["apt-get", "-q", "-y", "-o", "DPkg::Lock::Timeout=300", "install", "--no-install-recommends", *arguments]
    try:
        run(command)
    except SetupError:  # lists that are missing or out of date
        run(["apt-get", "-q", "update"], hint="is the network there, and do the machine's package sources answer?")
        run(command, hint=hint)


def load_fuse() -> None:
    """Load the fuse kernel module if /dev/fuse is missing. FUSE's userspace packages are not needed."""
    if os.path.exists("/dev/fuse") or shutil.which("modprobe", path=_ADMIN_PATH) is None:
        return
    try:
        run(["modprobe", "fuse"])
    except SetupError as e:
        say(f"no /dev/fuse, and the module does not load: {e}")  # `mosctl doctor` will tell; compiling and linting work without


@dataclass(frozen=True)
class Source:
    """One of the machine's own package sources: mirror, suites, and the keyring that signs it ("": apt's default)."""

    uri: str
    suites: tuple[str, ...]
    signed_by: str


def _one_line(text: str) -> list[Source]:
    found = []
    for line in text.splitlines():
        m = re.match(r"deb\s+(?:\[([^]]*)\]\s+)?(\S+)\s+(\S+)\s", line + " ")
        if m:
            signed = re.search(r"signed-by=(\S+)", m.group(1) or "")
            found.append(Source(m.group(2), (m.group(3),), signed.group(1) if signed else ""))
    return found


def _deb822(text: str) -> list[Source]:
    found = []
    for paragraph in re.split(r"\n\s*\n", re.sub(r"(?m)^#.*\n?", "", text)):
        field = dict(re.findall(r"(?m)^([A-Za-z-]+):[ \t]*(.*)$", paragraph))
        if "deb" in field.get("Types", "").split() and field.get("Enabled", "yes") != "no" and field.get("URIs"):
            signed = field.get("Signed-By", "")
            found.append(Source(field["URIs"].split()[0], tuple(field.get("Suites", "").split()), signed if signed.startswith("/") else ""))
    return found


def os_release() -> dict[str, str]:
    """Parse /etc/os-release."""
    lines = Path("/etc/os-release").read_text().splitlines()
    return {k: "".join(shlex.split(v)) for k, _, v in (line.partition("=") for line in lines) if v}


def newer_suites(release: dict[str, str], today: date) -> list[str]:
    """Return the suites of the same mirror that are newer than ``release``, nearest first.

    Ubuntu has no aliases like Debian's stable and testing, so its releases are looked up in distro-info's table.
    """
    if release.get("ID") != "ubuntu":
        return ["stable", "testing", "sid"]
    found: list[str] = []
    if _UBUNTU.exists():
        rows = list(csv.DictReader(_UBUNTU.read_text().splitlines()))
        series = [r["series"] for r in rows]
        ours = series.index(release["VERSION_CODENAME"]) if release.get("VERSION_CODENAME") in series else len(rows)
        found = [r["series"] for r in rows[ours + 1 :] if r["release"] <= today.isoformat() < r["eol"]]
    return [*found, "devel"]


def _sources() -> list[Source]:
    etc = Path("/etc/apt")
    parts = sorted((etc / "sources.list.d").glob("*")) if (etc / "sources.list.d").is_dir() else []
    found: list[Source] = []
    for path in [etc / "sources.list", *parts]:
        if path.suffix in (".list", ".sources") and path.is_file():
            text = path.read_text(errors="replace")
            found += _deb822(text) if path.suffix == ".sources" else _one_line(text)
    return found


def main_source() -> Source:
    """Return the apt source of this machine's release (not of its security updates). Raises :class:`SetupError` if there is none."""
    codename = os_release().get("VERSION_CODENAME", "")
    for s in _sources():
        if {codename, "stable", "testing", "unstable", "sid", "devel"} & set(s.suites):
            return s
    raise SetupError(f"no package source of this machine carries {codename or 'its own release'}", "see /etc/apt/sources.list.d")


def security_source(suite: str) -> Source | None:
    """Return the source of security updates for ``suite`` on this machine's security mirror, or None if either has none."""
    own = {f"{name}-security" for name in (os_release().get("VERSION_CODENAME"), "stable", "testing")}
    source = next((s for s in _sources() if own & set(s.suites)), None)
    return Source(source.uri, (f"{suite}-security",), source.signed_by) if source and suite not in ("sid", "devel") else None
