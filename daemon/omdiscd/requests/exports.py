"""Control requests that export a job's checkpoint to its user, and import one that any node of the pool has exported.

The data passes through a socket of the caller, so root never opens a user's path.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import re
import shutil
import signal
import socket
import struct
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from mig import timeouts
from mig.checkpoints import disk, home_files
from mig.checkpoints.disk import About, CheckpointDir
from mig.checkpoints.export import archive, checks, confine, sealed
from mig.errors import BadInput, CannotMove, MigError, NotPermitted
from mig.inspect import rights
from mig.kernel import libc, pidfd, procfs, strictfs
from mig.messages import control as c
from mig.model import ProcessId
from mig.os_errors import failure
from mig.trust import keys
from omdiscd.events import Events
from omdiscd.requests.checkpoints import CheckpointOperations, find_own
from omdiscd.requests.control import Call, Caller, Handler
from omdiscd.requests.limits import Quota

_TRANSFERS = 256
"""The most concurrent transfers of one user: a job on each CPU of a large node may reach its time limit at once."""
_STALLED_S = 600.0
"""Seconds after which a transfer is aborted if the caller's file system takes or gives no data."""
_JOB = re.compile(r"\d+-\d+-[0-9a-f]{8}", re.ASCII)
_INCOMING = "incoming-"
_POLL_S = 0.2


class ExportOperations:
    """The handlers for ``mosctl export`` and ``mosctl resume``."""

    def __init__(self, checkpoints: CheckpointOperations, events: Events) -> None:
        self._checkpoints, self._events = checkpoints, events
        self._transfers = Quota("user", "transfers of checkpoints", _TRANSFERS)
        self._has_imported = False

    def table(self) -> dict[str, Handler]:
        """Return the handlers by op name."""
        return {"export checkpoint": self.export, "import checkpoint": self.import_}

    async def export(self, call: Call) -> c.Exported:
        """Stop a job, roll its files back to a checkpoint, and send that to the caller. The local checkpoints stay."""
        m, key = call.read(c.Export), _keys()[0]
        if m.running:
            return await self._export_running(call, m, key)
        with self._transfers.held(call.caller.uid), _socket_of(call.caller, m.fd) as to:
            name = m.checkpoint or (await self._checkpoints.save(call))["result"]["checkpoint"]
            async with self._checkpoints.results.busy(name.partition("/")[0]):
                kept, number, about = find_own(call, name)
                what = f"{about.comm} ({about.pid})"
                if about.guarded or about.root or kept.elsewhere:
                    raise CannotMove(f"{what} is not exported, and is left as it was", reasons=["it has a guard, which could run it too"])
                await self._stop(kept, number, about)
                kept, number, about = find_own(call, name)  # it may have exited first
                doubts: list[str] = []
                try:
                    await _in_own_thread(lambda: _send(kept, number, to, key, doubts))
                except OSError as e:
                    raise failure(f"{what} could not be exported", e, f"it does not run; mosctl recover {kept.name} resumes it here") from e
                finally:
                    for doubt in doubts:
                        self._events.add("recover", pid=about.pid, comm=about.comm, outcome="warning", reason=doubt)
        self._events.add("checkpoint", pid=about.pid, comm=about.comm, outcome="exported", reason=f"user {call.caller.uid} asked")
        return {"checkpoint": f"{kept.name}/{number}", "pid": about.pid, "comm": about.comm}

    async def _export_running(self, call: Call, m: c.Export, key: bytes) -> c.Exported:
        """Send a checkpoint of a job that runs on."""
        kept, number, about = find_own(call, m.checkpoint)
        with self._transfers.held(call.caller.uid), _socket_of(call.caller, m.fd) as to:
            try:
                await _in_own_thread(lambda: _write(kept, number, to, key))
            except FileNotFoundError as e:
                raise MigError(f"checkpoint {m.checkpoint} was dropped during its export", hint="choose a longer interval") from e
            except OSError as e:
                raise failure(f"checkpoint {m.checkpoint} could not be exported", e, "the job runs on") from e
        return {"checkpoint": f"{kept.name}/{number}", "pid": about.pid, "comm": about.comm}

    async def _stop(self, kept: CheckpointDir, number: int, about: About) -> None:
        """Stop the job if it runs, keeping its checkpoints, and wait until it can change no more files."""
        root = ProcessId(about.pid, about.start, about.boot)
        if _runs(root) and (reasons := checks.against_stopping(await asyncio.to_thread(kept.facts, number))):
            hint = "use files instead of pipes, and no sandbox"
            raise CannotMove(f"{about.comm} ({about.pid}) is not exported, and runs on", reasons=reasons, hint=hint)
        end = time.monotonic() + timeouts.UNDOING()
        while kept.numbers() and ((agent := self._checkpoints.agent_of(about)) is not None or _runs(root)):
            if time.monotonic() > end:
                raise MigError(f"{about.comm} ({about.pid}) does not stop, and is not exported", hint="mosps shows its state")
            if agent is not None and agent.state is not None:
                with contextlib.suppress(ProcessLookupError):  # repeated, because the agent ignores it while it reports the root's exit
                    os.kill(agent.state.helper, signal.SIGTERM)  # as when this machine is shut down
            await asyncio.sleep(_POLL_S)

    async def import_(self, call: Call) -> c.Exported:
        """Receive an exported checkpoint of the caller, and store it for ``recover``."""
        m, known = call.read(c.Import), _keys()
        if not self._has_imported:
            self._has_imported = True
            for stale in strictfs.glob(disk.DIRECTORY.parent, f"{_INCOMING}*"):  # an earlier omdiscd was killed during an import
                shutil.rmtree(stale, ignore_errors=True)
        with self._transfers.held(call.caller.uid), _socket_of(call.caller, m.fd) as source, _incoming() as fresh:
            try:
                number = await _in_own_thread(lambda: _receive(source, known, call.caller, fresh, m))
            except OSError as e:
                raise failure("the checkpoint could not be stored on this node", e, "nothing was started") from e
            about = fresh.about()
            who = ProcessId(about.pid, about.start, about.boot)
            kept = CheckpointDir.of(who)
            async with self._checkpoints.results.busy(kept.name):
                if strictfs.exists(kept.directory) and not _is_replaced_by(kept.about(), about):
                    raise CannotMove(f"this node has another job named {kept.name}; nothing was started")
                await asyncio.to_thread(kept.forget)  # left by an earlier attempt, or by a crash of this node
                fresh.directory.rename(kept.directory)
        return {"checkpoint": f"{kept.name}/{number}", "pid": about.pid, "comm": about.comm}


def _is_replaced_by(local: About, imported: About) -> bool:
    """Return whether an import may replace this node's checkpoints of the same job, because they wait only for their user."""
    is_stopped = bool(local.flags.get("queued")) and not _runs(ProcessId(local.pid, local.start, local.boot))
    return local.uid == imported.uid and (local.failed or is_stopped)


def _runs(who: ProcessId) -> bool:
    return pidfd.still(who) and procfs.state(who.pid) not in (None, "Z")


def _send(kept: CheckpointDir, number: int, to: socket.socket, key: bytes, doubts: list[str]) -> None:
    """Roll the files of a stopped job back to the checkpoint ``number``, and send it. ``doubts`` gets the rollback's warnings."""
    about = kept.about()
    kept.note(dataclasses.replace(about, failed=True))  # else the next boot would start it here too
    refused = f"{about.comm} ({about.pid}) is not exported; it does not run, and its checkpoints stay on this node"
    if not kept.trusted(number):
        raise CannotMove(refused, reasons=["this node has lost power, and the job's files may be incomplete"])
    if kept.load(number)[1].files is None:
        raise CannotMove(refused, reasons=["the checkpoint is of version 0.1, which has no list of the job's files"])
    if (undone := home_files.put_back(kept, number)).conflicts:
        raise CannotMove(refused, reasons=undone.conflicts)
    doubts += undone.doubts
    _write(kept, number, to, key)


def _write(kept: CheckpointDir, number: int, to: socket.socket, key: bytes) -> None:
    os.sync()  # the next node reads the job's files from their server
    with to.makefile("wb") as stream:
        sealed.write(stream, key, archive.pack(kept, number))


def _receive(source: socket.socket, known: list[bytes], caller: Caller, into: CheckpointDir, m: c.Import) -> int:
    """Verify and store the caller's stream, and return the checkpoint's number."""
    status = procfs.status(caller.pid)
    with source.makefile("rb") as stream:
        records = sealed.read(stream, known)
        about = archive.description(head := next(records, {}), m.replica)
        if not _JOB.fullmatch(f"{about.pid}-{about.start}-{about.boot[:8]}"):
            raise sealed.damaged("its job has no valid name")
        _permit(checks.against_caller(about, caller.uid, caller.gid, status.groups))
        number = archive.unpack(head, records, into, about)
    _permit(checks.against_processes(about, into.facts(number), rights.of(caller.pid, status)))
    if not m.force and (reasons := checks.changed_outputs(into.state(number), home_files.user_of(into))):
        hint = "put them back as they were, or go on with them as they are now: mosctl resume --force"
        raise CannotMove("files that it writes are not as they were at its checkpoint", reasons=reasons, hint=hint)
    confine.confine(into, number, caller.pid, is_queued=bool(m.replica))
    return number


def _permit(reasons: list[str]) -> None:
    if reasons:
        raise NotPermitted("you may not resume this checkpoint", reasons=reasons)


def _keys() -> list[bytes]:
    if known := keys.load():
        return known
    raise CannotMove("this node has no cluster key, which protects exported checkpoints", hint="as root: mosctl key new")


def _socket_of(caller: Caller, fd: int) -> socket.socket:
    """Return a duplicate of the caller's socket ``fd``. Raises :class:`BadInput` unless the caller has created it with socketpair(2)."""
    with contextlib.suppress(OSError, OverflowError), contextlib.ExitStack() as stack:
        stack.callback(os.close, ours := libc.pidfd_getfd(caller.pid, fd))
        s = socket.socket(fileno=ours)
        stack.pop_all()
        stack.enter_context(s)
        pid, uid, _ = struct.unpack("iII", s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        if (pid, uid, s.type) == (caller.pid, caller.uid, socket.SOCK_STREAM):
            s.settimeout(_STALLED_S)
            stack.pop_all()
            return s
    raise BadInput(f"descriptor {fd} of process {caller.pid} is not one end of its own socket pair")


@contextlib.contextmanager
def _incoming() -> Iterator[CheckpointDir]:
    """Provide a directory for an import, in which no other request finds it, and remove it unless it was renamed."""
    disk.DIRECTORY.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=_INCOMING, dir=disk.DIRECTORY.parent) as directory:
        yield CheckpointDir(Path(directory, "job"))


async def _in_own_thread[T](work: Callable[[], T]) -> T:
    """Run ``work`` outside of the loop's thread pool, which a caller with a slow file system could otherwise exhaust."""
    executor = ThreadPoolExecutor(1)
    try:
        return await asyncio.get_running_loop().run_in_executor(executor, work)
    finally:
        executor.shutdown(wait=False)
