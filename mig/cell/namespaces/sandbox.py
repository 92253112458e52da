"""The sandbox of a guest in its cell (:mod:`mig.sandbox`): PID 1 creates it, and the keeper verifies that the guest is inside."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Sequence

from mig import binaries, installation
from mig.cell.namespaces import mounts
from mig.cell.namespaces.spec import CellError, CellSpec
from mig.cell.restore.sandbox_entry import SandboxEntry
from mig.kernel import mount_api, procfs
from mig.model import ProcessFacts, Sandbox
from mig.network import sockets
from mig.sandbox import confinement, rebuild
from mig.sandbox.view import View


def create(spec: CellSpec, root: str) -> SandboxEntry | None:
    """Create the guest's namespaces, if it needs any. ``root`` is the cell's future root. Raises ``OSError`` or :class:`CellError`."""
    if (sandbox := spec.facts.sandbox) is None or not (sandbox.view or sandbox.has_users):
        return None
    if problem := binaries.problem("sandbox.so"):
        raise CellError("sandbox", problem, hint=installation.remedy("helpers"))
    users = rebuild.user_namespace(sandbox, spec.facts.uid, spec.facts.gid) if sandbox.has_users else -1
    return SandboxEntry(sandbox, _view(spec, sandbox, root) if sandbox.view else None, users)


def _view(spec: CellSpec, sandbox: Sandbox, root: str) -> View:
    if spec.mode == "home":  # the view has its own devices, but its terminals may be in the cell's devpts
        devices = [name for name in sandbox.devices if name in ("/dev/pts", "/dev/ptmx") and mounts.has_own_terminals(spec)]
        return rebuild.mount_namespace(sandbox, spec.view, spec.work / "view", "", devices, mounts.harden)
    files = os.open(spec.root, os.O_PATH | os.O_CLOEXEC)
    try:
        return rebuild.mount_namespace(sandbox, mount_api.clone(files), spec.work / "view", root, sandbox.devices, lambda _: None)
    finally:
        os.close(files)


def finish(facts: ProcessFacts, descriptors: Sequence[int], pids: Sequence[int]) -> None:
    """Raise :class:`CellError` unless all restored processes are in the sandbox, and do what CRIU could not do from inside it.

    ``descriptors`` are those of :class:`SandboxEntry`.
    """
    assert facts.sandbox is not None
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):  # a zombie
            its = confinement.of(pid)
            is_outside = facts.has_view and its.root != mount_api.place(View(*descriptors[:2]).path)
            if is_outside or (facts.sandbox.has_users and its.namespaces["user"] != os.fstat(descriptors[-1]).st_ino):
                raise CellError("restore", f"process {procfs.inner(pid)} was restored outside of its sandbox", hint="see: mosctl doctor")
    if facts.sandbox.has_users and facts.connected:
        _end_repairs(pids)


def _end_repairs(pids: Sequence[int]) -> None:
    """Take TCP sockets out of repair mode, which needs CAP_NET_ADMIN outside of the user namespace."""
    found = sockets.of_tree(pids).values()
    try:
        for s in (s.sock for s in found if s.protocol == "tcp" and s.sock.getsockopt(socket.IPPROTO_TCP, sockets.REPAIR)):
            reuses = s.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)
            s.setsockopt(socket.IPPROTO_TCP, sockets.REPAIR, 0)
            s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuses)
    finally:
        sockets.close(found)
