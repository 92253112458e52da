"""Probe what this machine's CRIU supports, once per boot. Decisions depend on these features, never on version numbers."""

from __future__ import annotations

import dataclasses
import errno
import json
import os
import subprocess
import time
from pathlib import Path

from mig import paths
from mig.criu import layout, requirements
from mig.criu.log import CriuError, errors
from mig.criu.session import Worker
from mig.kernel import libc, pidfd
from mig.model import Mapped
from mig.records import record

KDAT = Path("/run/criu.kdat")
"""CRIU's cache of kernel features, which saves 22-50 ms at each start. CRIU keeps it only if /run is a tmpfs."""
CACHE = "criu-features.json"
"""Name of the probe's cache file in the run-time directory. Its ``boot`` and ``key`` identify the boot and the CRIU that it is valid
for.
"""
_KDAT_TMP = Path("/run/criu.kdat.tmp")


@record(frozen=True)
class Features(Mapped):
    """What a node can do with CRIU; plain values, so that it can be gossiped."""

    version: str = ""
    check: bool = False  # `criu check` passes, and it can do what we need
    problem: str = ""  # why it does not
    mem_track: bool = False  # soft-dirty page tracking
    lazy_pages: bool = False  # CRIU finds userfaultfd fit for post-copy
    pidfd_store: bool = False
    uffd: bool = False  # userfaultfd with kernel faults is allowed to us
    shim: bool = False  # CAP_SYS_RESOURCE is missing: the shim is preloaded
    kerndat: bool = False  # the cache of kernel facts is in place


def probe() -> Features:
    """Return CRIU's features from the cache, or probe them (0.2 s, blocking) the first time after a boot.

    A missing or failing CRIU does not raise: ``check`` is then False and ``problem`` says why.
    """
    if found := known():
        return found
    got, cache = _run_probe(), paths.RUN / CACHE
    try:
        cache.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        new = cache.with_name(f"{cache.name}.{os.getpid()}")
        new.write_text(json.dumps({**dataclasses.asdict(got), **_holds_for()}))
        os.replace(new, cache)
    except OSError:
        pass  # not root, or a read-only /run: asked again next time
    return got


def known() -> Features | None:
    """Return the cached features of the installed CRIU, or None if they have not been probed since the boot."""
    try:
        found = json.loads((paths.RUN / CACHE).read_text())
        return Features.from_map(found) if _holds_for().items() <= found.items() else None
    except (OSError, ValueError, TypeError, AttributeError):
        return None  # no cache, or not ours


def _holds_for() -> dict[str, object]:
    return {"boot": pidfd.boot_id(), "key": _cache_key()}


def _cache_key() -> list[str]:
    try:
        st = os.stat(os.path.join(layout.base(), "criu"))
        program = f"{st.st_ino}.{st.st_mtime_ns}"
    except FileNotFoundError:
        program = ""
    return [layout.base(), program, str(layout.needs_shim()), str(os.geteuid())]


def _run_probe() -> Features:
    drop_stale_kerndat()
    try:
        env = {**os.environ, **layout.ENVIRONMENT}
        done = subprocess.run([*layout.command(), "check"], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, env=env)
    except (OSError, subprocess.TimeoutExpired) as e:
        return Features(problem=f"CRIU does not run: {e}", shim=layout.needs_shim(), uffd=userfaultfd())
    output = done.stdout + done.stderr
    problem = "" if done.returncode == 0 else [*errors(output), *output.strip().splitlines()[-1:], "criu check failed"][0]
    try:
        version, have = _ask()
    except (CriuError, ImportError) as e:
        return Features(problem=problem or str(e), shim=layout.needs_shim(), uffd=userfaultfd())
    problem = problem or requirements.problem()
    return Features(
        version=version,
        check=not problem,
        problem=problem,
        uffd=userfaultfd(),
        shim=layout.needs_shim(),
        kerndat=KDAT.exists(),
        **have,
    )


def _ask() -> tuple[str, dict[str, bool]]:
    rpc = layout.rpc()
    worker = Worker.start()
    try:
        v = worker.call(rpc.criu_req(type=rpc.VERSION, keep_open=True)).version
        req = rpc.criu_req(type=rpc.FEATURE_CHECK)
        names = [f.name for f in req.features.DESCRIPTOR.fields]
        for name in names:
            setattr(req.features, name, True)
        answer = worker.call(req).features
    finally:
        worker.close()
    version = f"{v.major_number}.{v.minor_number}" + (f".{v.sublevel}" if v.sublevel else "")
    return version, {name: getattr(answer, name, False) for name in ("mem_track", "lazy_pages", "pidfd_store")}


def drop_stale_kerndat() -> None:
    """Remove an empty ``criu.kdat.tmp``: CRIU creates it exclusively, so one left by a killed CRIU keeps the cache away for ever."""
    try:
        st = _KDAT_TMP.stat()
        if st.st_size == 0 and time.time() - st.st_mtime > 2:  # a CRIU that is at work fills it at once
            _KDAT_TMP.unlink()
    except (FileNotFoundError, PermissionError):
        pass


def userfaultfd() -> bool:
    """Whether this process may create a userfaultfd that also catches faults of the kernel."""
    try:
        os.close(libc.userfaultfd(os.O_CLOEXEC))
    except OSError as e:
        if e.errno in (errno.EPERM, errno.ENOSYS, errno.EACCES):
            return False
        raise
    return True
