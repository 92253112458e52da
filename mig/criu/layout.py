"""The self-contained CRIU that set-up puts under ``libexec/criu``, and its Python side (pycriu).

The directory holds the program, its own dynamic loader and every library that it needs, so that the same files run on this machine,
in a lab node and inside a cell whose root is another machine's: nothing is looked up outside the directory.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
import types
from typing import Any

from mig import binaries, installation, paths
from mig.criu.log import CriuError

CELL_BASE = "/.cell/criu"
"""The path of CRIU's directory inside a cell on a host."""
CAP_SYS_RESOURCE = 24
OWN_FILES = ("/proc", "/run/criu.kdat", "/dev")
"""The paths that CRIU itself looks up in every restore."""
SHARED = "pagemap-shmem-{}.img"
"""The image that names the pages of an area of shared memory."""
DELETED = "ghost-file-{:x}.img"
"""The name of the image of a deleted (ghost) file."""
LEFT_OUT = "left-"
"""Prefix of the files in which the shim notes the device and inode of an omitted ghost file. The ghost's number follows."""
NEWEST = "SKIP"
"""The most recent CRIU RPC symbol that our requests use, as a test for a CRIU that is too old."""


def base() -> str:
    """Return CRIU's directory as seen outside of cells."""
    return str(paths.libexec() / "criu")


def command(directory: str | None = None, *, shim: bool = False, sandbox: str = "") -> list[str]:
    """Return the command line that starts CRIU from ``directory`` (default :func:`base`). The caller appends CRIU's arguments.

    ``shim`` preloads ``shim.so``, which is needed to dump another user's process without CAP_SYS_RESOURCE (see :func:`needs_shim`).
    ``sandbox`` is a path to ``sandbox.so`` (:mod:`mig.sandbox`), which is then preloaded ahead of it.
    """
    d = directory or base()
    preload = ["--preload", f"{sandbox} {d}/shim.so".lstrip()] if shim else []
    return [f"{d}/ld.so", "--library-path", f"{d}/lib", *preload, f"{d}/criu", "--no-default-config"]


NOTHING = "/proc/self/fdinfo"
"""A directory that exists in every root and in which nobody can create a file."""
ENVIRONMENT = {"CRIU_FAULT": "130", "CRIU_CONFIG_FILE": "", "CRIU_LIBS_DIR": NOTHING, "PATH": NOTHING, "GNUTLS_NO_IMPLICIT_INIT": "1"}
"""Environment overrides for every CRIU that dumps or restores.

In a cell CRIU runs as this machine's root in another machine's tree, so it must not load options, plugins (``/usr/lib/criu``) or
programs (``sh``, ``iptables``) from there. It needs none, and this machine's own, made for containers, would only disturb moves.
GnuTLS, which CRIU links for its page server, would read ``/etc/gnutls/config`` when it is loaded.

``CRIU_FAULT`` 130 (``FI_NO_BREAKPOINTS`` from CRIU's tests, since version 2) makes it find the end of its parasite code by tracing a few
system calls instead of setting a hardware breakpoint. The first breakpoint on a machine waits for every CPU to schedule (12 to 17 ms of
a 25 ms dump, with the process frozen).
"""


def needs_shim() -> bool:
    """True where this process lacks CAP_SYS_RESOURCE, without which prlimit(2) on another user's process is EPERM."""
    with open("/proc/self/status") as f:
        caps = next(int(line.split()[1], 16) for line in f if line.startswith("CapEff:"))
    return not caps >> CAP_SYS_RESOURCE & 1


def shim_problem() -> str:
    """Return why the shim cannot be used, or ``""`` if it can. A shim from another version would not hide what it should."""
    shim = os.path.join(base(), "shim.so")
    try:
        with open(shim, "rb") as f:
            compiled = f.read()
    except FileNotFoundError:
        return f"there is no {shim}"
    source = binaries.shim_version()
    return "" if f"mig-shim-source:{source}".encode() in compiled else f"{shim} was compiled for another version of mig"


@functools.cache
def _module(name: str) -> Any:
    # pycriu is on no package index: it comes with CRIU itself, so it is reached through CRIU's own directory.  Its packages stand here
    # without their own __init__, which import all of the hundred image modules (60 ms of CPU at the start of every helper) for one of them
    where = os.path.join(base(), "python")
    for package in ("pycriu", "pycriu.images"):
        if package not in sys.modules:
            bare = types.ModuleType(package)
            bare.__path__ = [os.path.join(where, *package.split("."))]
            sys.modules[package] = bare
    if (images := os.path.join(where, "pycriu", "images")) not in sys.path:
        sys.path.append(images)  # image modules import each other by their bare names
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        importlib.invalidate_caches()  # Python remembers that there was no such directory: set-up may have put it there since
        return importlib.import_module(name)


def rpc() -> Any:
    """Return pycriu's ``rpc_pb2`` module, which defines CRIU's RPC messages.

    Raises ``ImportError`` if CRIU is not installed, and :class:`~mig.criu.log.CriuError` if it is too old. Moves call this before they
    change anything.
    """
    messages = _module("pycriu.rpc_pb2")
    if not hasattr(messages, NEWEST):
        hint = f"{installation.remedy('criu')} there"
        raise CriuError(f"the CRIU of this node is too old: it lacks {NEWEST}, which came with 3.19", hint=hint)
    return messages


def image(name: str) -> Any:
    """Return pycriu's protobuf module for one kind of image, for instance ``image("core")``."""
    return _module(f"pycriu.images.{name}_pb2")


def magic(name: str) -> int:
    """Return the magic word of the image type that CRIU calls ``name``."""
    return int(_module("pycriu.images.magic").by_name[name])
