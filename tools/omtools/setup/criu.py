"""Installs a self-contained CRIU under ``libexec/criu``: the system's if it suits the kernel, else a newer one from the machine's
mirror.

A trial decides. The candidate must understand this project's requests, pass `criu check`, and dump and restore a real process with a
listening socket. (CRIU before 4.1 lacks pidfds and fails on kernels from 6.13; before 4.2 it fails on inet sockets on kernels from
6.16.) Nothing is installed system-wide: packages of a newer suite are resolved in a private apt state and unpacked.
"""

from __future__ import annotations

import compileall
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date
from functools import partial
from pathlib import Path

from omtools.setup import criu_origin, debian, trial
from omtools.setup.base import Installation, SetupError, environment, need_root, put_stamp, run, say, stamped
from omtools.setup.criu_origin import Origin

_SUITS = "suits"
"""The stamp file in CRIU's directory that records the kernel on which it passed the trial."""
_SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
_LOADER = "ld-linux-x86-64.so.2"
_SYSTEM_LOADER = Path("/lib64") / _LOADER
_PRELOADED, _NOTHING = b"/etc/ld.so.preload\0", b"/proc/self/fd/none\0"
"""The preload list's path in CRIU's private loader, and a nonexistent path of the same length that is patched over it. In a cell, CRIU
runs as this machine's root in another machine's file tree, whose preload list must not apply, and the loader has no switch for that.
"""
# (kernel, CRIU): on kernels from here on, an older CRIU is known to fail; spares a download, the trial decides.  Pidfds came with 4.1
_KNOWN_MINIMUM = (((6, 16), (4, 2)), ((0, 0), (4, 1)))

_REMEDY = (
    "is the network there?  Else install a newer criu with its pycriu yourself and run this again, which then takes that one: from the "
    "package source of CRIU's authors (Ubuntu: add-apt-repository ppa:criu/ppa), or built from its sources into /usr/local"
)


@dataclass(frozen=True)
class _Candidate:
    """An obtainable CRIU. ``fetch`` builds its self-contained directory, or raises :class:`SetupError`."""

    name: str
    origin: Origin
    fetch: Callable[[], Path]


def suits(place: Installation) -> bool:
    """Return whether the installation has a CRIU that passed the trial on this kernel and works with this version of the project."""
    home = place.libexec / "criu"
    return stamped(home / _SUITS, _key(home)) and not _our_problem(home, place.python)


def install(place: Installation) -> None:
    """Put a CRIU that works on this kernel in place, and follow updates of the system's; raises :class:`SetupError` with what was tried."""
    home = place.libexec / "criu"
    if suits(place) or _present_one_suits(place):
        _finish(home)
        if criu_origin.changed(home):
            update(place)
    else:
        _replace(place, None)


def update(place: Installation) -> bool:
    """Replace the CRIU if it or one of its libraries has changed where it came from; whether it was replaced.

    Raises :class:`SetupError` if that source cannot be reached or its CRIU fails the trial; the present one then stays.
    """
    need_root("to update CRIU")
    return _replace(place, criu_origin.load(place.libexec / "criu"))


def _present_one_suits(place: Installation) -> bool:
    """Rerun the trial on the installed CRIU and return whether it passes. Needed after a kernel or project upgrade, or a manual install."""
    home = place.libexec / "criu"
    need_root("to try out CRIU")
    if not (home / "criu").exists():
        return False
    if problem := _our_problem(home, place.python) or trial.problem(home):
        say(f"the present CRIU does not suit: {problem}")
        return False
    put_stamp(home / _SUITS, _key(home))
    return True


def _replace(place: Installation, present: Origin | None) -> bool:
    """Install the first candidate that passes the trial, unless it is the ``present`` one; whether one was installed."""
    home = place.libexec / "criu"
    tried: list[str] = []
    with tempfile.TemporaryDirectory(prefix="mig-criu-", dir="/var/tmp") as scratch:
        for candidate in _candidates(Path(scratch), tried, present.source if present else ""):
            if candidate.origin == present:
                candidate.origin.save(home)
                return False
            try:
                directory = candidate.fetch()
                problem = _our_problem(directory, place.python) or trial.problem(directory)
            except SetupError as e:
                problem = _gist(e)
            if not problem:
                shutil.copy(home.with_name("shim.so"), directory.with_name("shim.so"))
                _finish(directory)  # before it is in place: omdiscd may be moving something
                candidate.origin.save(directory)
                put_stamp(directory / _SUITS, _key(directory))
                _put(directory, home)
                say(f"CRIU: {candidate.name}")
                return True
            tried.append(f"{candidate.name}: {problem}")
    attempts = "".join(f"\n    {t}" for t in tried)
    raise SetupError(f"{'CRIU was not updated' if present else 'no CRIU was found that works here'}:{attempts}", _REMEDY)


def _key(home: Path) -> str:
    try:
        return f"{os.uname().release} {os.stat(home / 'criu').st_mtime_ns}"
    except FileNotFoundError:
        return "none"


def _candidates(scratch: Path, tried: list[str], updated: str) -> Iterator[_Candidate]:
    """Yield the CRIUs to try, best first, and append the reasons for unobtainable ones to ``tried``.

    ``updated`` is the source of the CRIU that is being updated, if any. An update considers no other suite of the mirror.
    """
    system = shutil.which("criu", path=_SYSTEM_PATH)
    if system:
        python = next((Path(p) for p in (*sys.path, "/usr/lib/python3/dist-packages") if (Path(p) / "pycriu").is_dir()), None)
        if python:
            criu, pycriu, loader = Path(system), python / "pycriu", _SYSTEM_LOADER
            origin = criu_origin.of_files([criu, loader, *_libraries(criu, [], loader), *pycriu.rglob("*.py")])
            yield _Candidate("the system's", origin, partial(_collect, scratch / "system", criu, pycriu, [], loader))
        else:
            tried.append("the system's: without pycriu (package python3-pycriu)")
        if updated == criu_origin.SYSTEM:
            return
    try:
        source, release = debian.main_source(), debian.os_release()
    except SetupError as e:
        tried.append(str(e))
        return
    say(f"looking for a CRIU that suits kernel {os.uname().release}")
    suites = list(dict.fromkeys(filter(None, [release.get("VERSION_CODENAME"), *debian.newer_suites(release, date.today())])))
    seen: set[str] = set()
    for suite in [updated] if updated in suites else suites:
        try:
            private = _with_updates(scratch / f"apt-{suite}", source, suite)
            version = private.candidate("criu")
            if not version:
                tried.append(f"{suite}: carries no criu")
            if not version or version in seen:
                continue
            seen.add(version)
            if _too_old(version):
                tried.append(f"{version} of {suite}: known to be too old for kernel {os.uname().release}")
                continue
            origin = Origin(suite, private.versions("criu"))
        except SetupError as e:
            tried.append(f"{suite}: {_gist(e)}")
        else:
            yield _Candidate(f"{version} of {suite}", origin, partial(private.unpack, scratch / f"criu-{suite}"))


def _with_updates(where: Path, source: debian.Source, suite: str) -> PrivateApt:
    """Create a private apt state for ``suite``, with its security updates if the machine's sources have them."""
    if security := debian.security_source(suite):
        try:
            return PrivateApt(where.with_name(f"{where.name}-security"), source, suite, security)
        except SetupError as e:
            say(f"no security updates of {suite}: {_gist(e)}")
    return PrivateApt(where, source, suite)


def _gist(e: SetupError) -> str:
    lines = str(e).splitlines()
    return next((line.strip() for line in lines if line.lstrip().startswith("E: ")), lines[-1].strip())


def _too_old(version: str) -> bool:
    def numbers(text: str) -> tuple[int, ...]:
        return tuple(int(n) for n in re.findall(r"\d+", text)[:2])

    return any(numbers(os.uname().release) >= kernel and numbers(version) < least for kernel, least in _KNOWN_MINIMUM)


class PrivateApt:
    """A download-only apt state that uses the machine's mirror and keys for another suite, with no packages installed."""

    def __init__(self, where: Path, source: debian.Source, suite: str, *more: debian.Source) -> None:
        self.where = where
        for d in ("lists/partial", "cache/archives/partial", "parts"):
            (where / d).mkdir(parents=True)
        (where / "status").touch()
        components = "main universe" if debian.os_release().get("ID") == "ubuntu" else "main"
        for n, s in enumerate([debian.Source(source.uri, (suite,), source.signed_by), *more]):
            signed = f"Signed-By: {s.signed_by}\n" if s.signed_by else ""
            (where / "parts" / f"{n}.sources").write_text(
                f"Types: deb\nURIs: {s.uri}\nSuites: {' '.join(s.suites)}\nComponents: {components}\nArchitectures: amd64\n{signed}"
            )
        settings = {
            "Dir::Etc::sourcelist": "/dev/null",
            "Dir::Etc::sourceparts": where / "parts",
            "Dir::Etc::preferencesparts": "/dev/null",
            "Dir::Etc::preferences": "/dev/null",
            "Dir::State::lists": where / "lists",
            "Dir::State::status": where / "status",
            "Dir::Cache": where / "cache",
            "APT::Install-Recommends": "false",
            "APT::Sandbox::User": "root",  # the directory is root's
            "APT::Update::Error-Mode": "any",  # else a mirror that does not answer passes for an empty one
            "Acquire::Languages": "none",
        }
        (where / "apt.conf").write_text("".join(f'{k} "{v}";\n' for k, v in settings.items()))
        self._apt("apt-get", "-q", "update")

    def _apt(self, program: str, *args: str, cwd: Path | None = None) -> str:
        return run([program, "-c", self.where / "apt.conf", *args], cwd=cwd)

    def candidate(self, package: str) -> str:
        """Return the version of ``package`` in the suite, or ""."""
        m = re.search(r"Candidate: (\S+)", self._apt("apt-cache", "policy", package))
        return m.group(1) if m and m.group(1) != "(none)" else ""

    def versions(self, package: str) -> dict[str, str]:
        """Return the versions of ``package`` and all its dependencies, by name, without downloading them."""
        return dict(re.findall(r"(?m)^Inst (\S+) \((\S+)", self._apt("apt-get", "-q", "--simulate", "install", package)))

    def unpack(self, target: Path) -> Path:
        """Download CRIU with all that it links, unpack it, and collect the self-contained directory."""
        say(f"fetching CRIU {self.candidate('criu')}")
        self._apt("apt-get", "-q", "-y", "--download-only", "install", "criu")
        archives = self.where / "cache" / "archives"
        self._apt("apt-get", "-q", "download", "python3-pycriu", cwd=archives)
        root = self.where / "root"
        for deb in sorted(archives.glob("*.deb")):
            run(["dpkg-deb", "-x", deb, root])
        try:
            criu = next(root.glob("usr/sbin/criu"))
            pycriu = next(root.glob("usr/lib/python3*/**/pycriu"))
            loader = next(p for p in root.rglob(_LOADER) if not p.is_symlink())
        except StopIteration:
            raise SetupError("the packages lack criu, pycriu or the loader") from None
        libraries = sorted({p.parent for p in root.rglob("*.so.*") if p.parent.name.endswith("-linux-gnu")})
        return _collect(target, criu, pycriu, libraries, loader)


def _libraries(criu: Path, directories: list[Path], loader: Path) -> list[Path]:
    """Return the shared libraries that ``loader`` resolves for ``criu``."""
    path = ["--library-path", ":".join(map(str, directories))] if directories else []
    return [Path(found) for found in re.findall(r"=> (/\S+)", run([loader, *path, "--list", criu]))]


def _collect(target: Path, criu: Path, pycriu: Path, libraries: list[Path], loader: Path) -> Path:
    """Copy program, loader, libraries and pycriu into ``target``, which is returned."""
    (target / "lib").mkdir(parents=True)
    for found in _libraries(criu, libraries, loader):
        shutil.copy(found, target / "lib" / found.name)
    (target / "lib" / _LOADER).unlink(missing_ok=True)
    shutil.copy(loader, target / "ld.so")
    shutil.copy(criu, target / "criu")
    shutil.copytree(pycriu, target / "python" / "pycriu", ignore=shutil.ignore_patterns("__pycache__"))
    return target


def _our_problem(candidate: Path, python: Path) -> str:
    """Return why this CRIU or its pycriu does not work with this version of the project and its protobuf, or "" if it does."""
    with tempfile.TemporaryDirectory(prefix="mig-criu-") as libexec:
        (Path(libexec) / "criu").symlink_to(candidate)
        env = environment() | {"MIG_LIBEXEC": libexec}
        script = "from mig.criu import requirements; print(requirements.problem())"
        done = subprocess.run([python, "-c", script], cwd="/", env=env, capture_output=True, text=True)
    return (done.stderr if done.returncode else done.stdout).strip().rpartition("\n")[2]


def _put(candidate: Path, home: Path) -> None:
    """Install a tested candidate as ``home``. The old directory is kept while a cell has it mounted, because that guest needs it to
    leave.
    """
    new = home.with_name("criu.new")
    shutil.rmtree(new, ignore_errors=True)
    home.parent.mkdir(parents=True, exist_ok=True)
    shutil.copytree(candidate, new)
    if home.exists():
        home.rename(home.with_name(f"criu.old.{time.time_ns()}"))
    new.rename(home)
    for old in home.parent.glob("criu.old*"):
        if not _mounted(old):
            shutil.rmtree(old, ignore_errors=True)


def _mounted(directory: Path) -> bool:
    """Return whether ``directory``, whose name is unique, is mounted in any mount namespace."""
    for table in Path("/proc").glob("[0-9]*/mountinfo"):
        try:
            if f"/{directory.name} " in table.read_text(errors="replace"):
                return True
        except OSError:
            pass  # it has ended
    return False


def _finish(home: Path) -> None:
    """Complete a CRIU directory: compile pycriu, patch the loader to preload nothing, and add the shim, as a cell sees only this
    directory.
    """
    compileall.compile_dir(home / "python", quiet=1)
    loader = home / "ld.so"
    program = loader.read_bytes()
    if _NOTHING not in program:
        if program.count(_PRELOADED) != 1:
            raise SetupError("CRIU's loader is of an unknown kind: it does not say where it looks for libraries to preload")
        new = loader.with_name("ld.so.new")
        new.write_bytes(program.replace(_PRELOADED, _NOTHING))
        new.chmod(0o755)
        os.replace(new, loader)
    target, shim = home / "shim.so", home.with_name("shim.so")
    if not target.exists() or target.read_bytes() != shim.read_bytes():
        new = target.with_name("shim.so.new")
        shutil.copy(shim, new)
        os.replace(new, target)
