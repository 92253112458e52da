"""A CRIU worker: a ``criu swrk`` process that is started ahead of time and controlled by RPC."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Callable, Sequence
from typing import Any, Self

from mig import installation
from mig.criu import layout, log
from mig.kernel import portable
from mig.kernel.ready import readable

Notify = Callable[[str, int], bool | None]
"""A callback for CRIU's notifications, given the name and a PID. Returning False makes CRIU fail, except at ``pre-resume``."""

_MAX_PACKET = 1 << 16


class Worker:
    """One ``criu swrk``.  It ends by itself after one dump or restore, or when :meth:`close` drops its socket.

    CRIU opens the directories of a request through ``/proc/<pid>/fd`` of the process that *started* the worker (it asks the socket for
    its peer), so descriptors in requests are those of that process, which must stay until the request is done.
    """

    def __init__(self, process: subprocess.Popen[bytes], sock: socket.socket, stderr_fd: int) -> None:
        self._process = process
        self._sock = sock
        self._stderr_fd = stderr_fd
        self.major = 0
        """CRIU's major version number."""

    @classmethod
    def start(
        cls,
        *,
        base: str | None = None,
        shim: bool = False,
        sandbox: str = "",
        pass_fds: Sequence[int] = (),
        stdin: int = subprocess.DEVNULL,
        env: dict[str, str] | None = None,
    ) -> Self:
        """Start a worker and wait until it responds, which keeps exec and dynamic linking out of the pause.

        ``pass_fds`` stay open in the worker under the same numbers, for ``inherit_fd``. A restore takes the controlling terminal from
        ``stdin``. Raises :class:`~mig.criu.log.CriuError` if the worker does not start.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        # what CRIU or the loader says before a request names the log file; nobody reads it unless the worker dies
        stderr_fd = portable.memfd_create("criu-stderr")
        try:
            with theirs:
                process = subprocess.Popen(
                    [*layout.command(base, shim=shim, sandbox=sandbox), "swrk", str(theirs.fileno())],
                    pass_fds=[theirs.fileno(), *pass_fds],
                    stdin=stdin,
                    stdout=subprocess.DEVNULL,
                    stderr=stderr_fd,
                    env={**os.environ, **layout.ENVIRONMENT, **(env or {})},
                )
        except OSError as e:
            ours.close()
            os.close(stderr_fd)
            raise log.CriuError(f"CRIU does not start: {e}", hint=installation.remedy("criu")) from e
        worker = cls(process, ours, stderr_fd)
        rpc = layout.rpc()
        try:
            worker.major = int(worker.call(rpc.criu_req(type=rpc.VERSION, keep_open=True)).version.major_number)
        except BaseException:
            worker.close()
            raise
        return worker

    @property
    def pid(self) -> int:
        """The worker's pid, in the caller's pid namespace."""
        return self._process.pid

    def call(self, req: Any, notify: Notify | None = None, meanwhile: tuple[int, Callable[[], None]] | None = None) -> Any:
        """Send one ``criu_req``, answer notifications through ``notify``, return the final ``criu_resp``; blocking.

        ``meanwhile`` is a descriptor, and a function to call whenever that is readable.
        Raises :class:`~mig.criu.log.CriuError` with CRIU's own words when it reports a failure or dies.
        """
        rpc = layout.rpc()
        try:
            self._sock.send(req.SerializeToString())
            while True:
                while meanwhile is not None and meanwhile[0] in readable(self._sock, meanwhile[0]):
                    meanwhile[1]()
                packet = self._sock.recv(_MAX_PACKET)
                if not packet:
                    raise ConnectionResetError
                resp = rpc.criu_resp()
                resp.ParseFromString(packet)
                if resp.type != rpc.NOTIFY:
                    break
                ok = notify(resp.notify.script, resp.notify.pid) if notify else True
                self._sock.send(rpc.criu_req(type=rpc.NOTIFY, notify_success=ok is not False).SerializeToString())
        except (BrokenPipeError, ConnectionResetError) as e:
            if (status := self._process.wait()) < 0 and req.type == rpc.DUMP:
                why = f"CRIU died ({_how(status)}) while dumping the process, which may crash as a result"
                hint = "if it still runs, try again; dmesg on its node shows whether memory ran out"
                raise log.CriuKilled(why, reasons=[f"CRIU: {line}"] if (line := self._first_error(req)) else None, hint=hint) from e
            raise self._failure(rpc, req, f"died ({_how(status)})") from e
        if not resp.success:
            raise self._failure(rpc, req, resp.cr_errmsg or (os.strerror(resp.cr_errno) if resp.cr_errno else "failed"))
        return resp

    def close(self, timeout: float = 5.0) -> int:
        """Close the worker's socket, reap it, and return its exit code (negative for a signal). Idempotent."""
        if self._sock.fileno() >= 0:
            self._sock.close()
            os.close(self._stderr_fd)
        try:
            return self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            self._process.kill()
            return self._process.wait()

    def _first_error(self, req: Any) -> str:
        text = _read_log(req.opts) if req.HasField("opts") else ""
        first = log.first_error(text)
        if not first:
            os.lseek(self._stderr_fd, 0, os.SEEK_SET)
            output = os.read(self._stderr_fd, 4096).decode(errors="replace").strip()
            first = log.first_error(output) or (output.splitlines() or [""])[-1]
        return first

    def _failure(self, rpc: Any, req: Any, what: str) -> log.CriuError:
        first = self._first_error(req)
        if doing := {rpc.DUMP: "dump", rpc.RESTORE: "restore"}.get(req.type):
            return log.CriuError.of(first or what, doing)
        return log.CriuError(f"CRIU could not answer: {first or what}", first_error=first)


def _how(status: int) -> str:
    return f"signal {-status}" if status < 0 else f"exit status {status}"


def _read_log(opts: Any) -> str:
    fd = opts.work_dir_fd if opts.HasField("work_dir_fd") else opts.images_dir_fd
    try:
        with open(f"/proc/self/fd/{fd}/{opts.log_file}", errors="replace") as f:
            return f.read()
    except (FileNotFoundError, NotADirectoryError):  # it failed before it opened its log
        return ""
