"""Compiles the C programs and libraries that :mod:`mig.binaries` lists.

``python -m omtools.setup.helpers DIRECTORY`` compiles them into a directory, for who builds a package.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
from pathlib import Path

from mig import binaries
from omtools.setup.base import SetupError, put_stamp, reported, run, say, stamped

_NO_LIBC = (
    *("-O1", "-static", "-nostdlib", "-ffreestanding", "-fno-stack-protector", "-fno-builtin", "-fcf-protection=none"),
    *("-fno-pie", "-no-pie", "-Wl,--build-id=none", "-Wl,-z,noseparate-code", "-s"),
)
_FLAGS: dict[str, tuple[str, ...]] = {
    "deputy": _NO_LIBC,
    "deputy-reverse": _NO_LIBC,
    "deputy-spawn": _NO_LIBC,
    "mig-cell": ("-O2", "-Wall", "-Wextra", "-static", "-s"),
    "step-start": ("-O2", "-Wall", "-Wextra", "-static", "-s"),
    "mospam": ("-O2", "-Wall", "-Wextra", "-static", "-s"),
    "mosrun": ("-O2", "-Wall", "-Wextra", "-static", "-s"),
    "locks.so": ("-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-fstack-protector-strong", "-Wl,-z,relro,-z,now"),
    "pump.so": ("-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-fstack-protector-strong", "-Wl,-z,relro,-z,now"),
    "sandbox.so": ("-shared", "-fPIC", "-O2", "-Wall", "-Wextra"),
    "shim.so": ("-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Wno-builtin-declaration-mismatch"),
    "pages.so": ("-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-fstack-protector-strong", "-D_FORTIFY_SOURCE=2", "-Wl,-z,relro,-z,now"),
    "relay": ("-O2", "-Wall", "-Wextra", "-pie", "-fPIE", "-fstack-protector-strong", "-D_FORTIFY_SOURCE=2", "-Wl,-z,relro,-z,now"),
}
_HEADERS = {name: ("-include", Path(__file__).parent / "any_glibc.h") for name in _FLAGS if name.endswith(".so") or name == "relay"}
_LIBRARIES = dict.fromkeys(("pages.so", "relay"), ("-lssl", "-lcrypto"))


def stale(libexec: Path) -> list[str]:
    """Return the helpers that are missing in ``libexec`` or were compiled from other sources."""
    return [n for n in binaries.SOURCES if not ((libexec / n).exists() and stamped(binaries.record(libexec, n), _key(n)))]


def build(libexec: Path) -> None:
    """Compile what is missing or was compiled from other sources."""
    if platform.machine() != "x86_64":
        raise SetupError(f"this machine is {platform.machine()}", "the deputy and the kernel layer know x86-64 only")
    for name in stale(libexec):
        _compile(name, libexec / name)
        put_stamp(binaries.record(libexec, name), _key(name))


def _options(name: str) -> tuple[str, ...]:
    # mig.criu.layout asks the shim itself from which source it is
    return (*_FLAGS[name], *((f'-DMIG_SOURCE="{binaries.shim_version()}"',) if name == "shim.so" else ()))


def _key(name: str) -> str:
    return " ".join((binaries.version(name), *_options(name), *_LIBRARIES.get(name, ())))


def _compile(name: str, target: Path) -> None:
    sources = [f for f in binaries.sources(name) if f.suffix == ".c"]
    compiler = shutil.which("gcc")
    if compiler is None:
        raise SetupError(f"no C compiler to build {sources[0].name} with", "on Debian and Ubuntu: apt-get install gcc libc6-dev libssl-dev")
    say(f"compiling {sources[0].name}")
    target.parent.mkdir(parents=True, exist_ok=True)
    new = target.with_name(target.name + ".new")
    run([compiler, *_options(name), *_HEADERS.get(name, ()), "-o", new, *sources, *_LIBRARIES.get(name, ())])
    os.replace(new, target)  # a running deputy keeps the old file


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python -m omtools.setup.helpers DIRECTORY")
    sys.exit(reported(lambda: build(Path(sys.argv[1]))))
