"""Lists the sources of each compiled helper, and checks that an installed helper was built from them.

This module imports only the standard library, like :mod:`mig.installation`.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from mig import paths

_CRIU_SHARED = ("criu/deleted_names.c", "criu/deleted_names.h", "criu/fifos.c", "criu/fifos.h")
SOURCES = {
    "deputy": ("deputy/deputy.c", "deputy/syscalls.h", "deputy/signals.h"),
    "deputy-reverse": ("deputy/reverse.c", "deputy/syscalls.h", "deputy/signals.h"),
    "deputy-spawn": ("deputy/spawn.c", "deputy/syscalls.h"),
    "mig-cell": ("cell/namespaces/program.c", "cell/namespaces/create.c", "cell/namespaces/launch.c", "cell/namespaces/program.h"),
    "mospam": ("pam/mospam.c",),
    "mosrun": ("mosrun.c", "mosrun_start.c", "mosrun.h"),
    "step-start": ("step_start.c", "mosrun_start.c", "mosrun.h"),
    "locks.so": ("homefs/locks/owner_thread.c",),
    "pump.so": ("homefs/client/pump.c", "relay/shared.h"),
    "sandbox.so": ("sandbox/preload.c", *_CRIU_SHARED),
    "shim.so": (
        *("criu/shim.c", "criu/as_owner.c", "criu/job_control.c", "criu/epoll_files.c", "criu/passed_descriptors.c"),
        *("criu/inet_sockets.c", "criu/pipe_data.c", "criu/two_way_pipes.c", "criu/zombies.c", "criu/zombies.h", *_CRIU_SHARED),
    ),
    # An agent of version 0.1.0 may load pages.so after an upgrade, and hashes this list. Keep it, and the signatures of its functions.
    "pages.so": ("memory/carry.c", "memory/source/fingerprints.c", "network/options.c", "trust/direct.c", "trust/tls.h", "memory/pages.h"),
    "relay": (
        *(f"relay/{f}.c" for f in ("relay", "attributes", "barrier", "behind", "busy_poll", "cache", "certificate", "confine", "fuse")),
        *(f"relay/{f}.c" for f in ("listing", "new_files", "offload", "output_order", "own_writes", "pipe_thread", "prefetch")),
        *(f"relay/{f}.c" for f in ("reconnect", "record_locks", "release_order", "resume", "stream", "transfer", "tunnel", "watchdog")),
        *("relay/early_readdir.c", "relay/entries.c", "relay/file_readahead.c", "relay/local_copies.c", "relay/reopen.c", "relay/xattrs.c"),
        *("relay/bulk_writes.c", "relay/outstanding.c", "relay/own_blocks.c", "relay/queue.c", "relay/sequential_reads.c", "relay/statx.c"),
        *("relay/commands.c", "relay/idle_handles.c", "relay/pid_barrier.c", "relay/signal_order.c", "relay/tunnel_out.c"),
        *(f"relay/{f}.h" for f in ("relay", "behind", "fuse", "pipe_thread", "resume", "shared", "tunnel")),
        "trust/tls.h",
    ),
}
"""Maps each file in libexec to its sources in the package ``mig``. Only the ``.c`` files are passed to the compiler."""


def sources(name: str) -> list[Path]:
    """Return the source files of the compiled helper ``name``."""
    return [Path(__file__).parent / f for f in SOURCES[name]]


def version(name: str) -> str:
    """Return the version of a compiled helper: the SHA-256 of its sources."""
    return hashlib.sha256(b"".join(f.read_bytes() for f in sources(name))).hexdigest()


def shim_version() -> str:
    """Return the version that is compiled into shim.so. It covers only shim.c, which running helpers of older versions hash too."""
    return hashlib.sha256(sources("shim.so")[0].read_bytes()).hexdigest()


def record(libexec: Path, name: str) -> Path:
    """Return the path of a helper's build record, which holds its version followed by the compiler options."""
    return libexec / "built" / name


def problem(name: str) -> str:
    """Return why a compiled helper is unusable (missing, or built for another version and thus another protocol), or ``""``."""
    libexec = paths.libexec()
    if not os.access(libexec / name, os.X_OK):
        return f"{libexec / name} is missing"
    try:
        built = record(libexec, name).read_text()
    except FileNotFoundError:
        return ""  # installed from the same package as this code
    return "" if built.startswith(f"{version(name)} ") else f"{libexec / name} was compiled for another version of the project"
