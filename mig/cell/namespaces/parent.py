"""The main loops of a cell's processes: the guest's parent restores and watches the guest, and the others only occupy their PIDs.

The parent (possibly PID 1) talks to the keeper over the packet socket ``control``. The session leader, which may be the same process,
takes the keeper's terminal requests over a second socket.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import socket
from collections.abc import Iterator
from typing import NoReturn

from mig import wire
from mig.cell.namespaces import terminal
from mig.cell.namespaces.pid_cursor import PidCursor
from mig.cell.namespaces.ptys import Terminals
from mig.cell.namespaces.spec import CellError, CellSpec
from mig.cell.restore import shared_memory
from mig.cell.restore.connections import Connections
from mig.cell.restore.mapped_files import MappedFiles
from mig.criu import file_offsets, options, ttys, unix_ends, unlinked, warmup
from mig.criu.log import CriuError
from mig.criu.session import Worker
from mig.errors import MigError
from mig.kernel.ready import readable
from mig.messages.cell import (
    Barrier,
    Connect,
    Connected,
    Continued,
    Done,
    Exited,
    Failed,
    Foreground,
    Go,
    Open,
    Opened,
    Restore,
    Restored,
    Share,
    Stopped,
)
from mig.messages.message import M, Message, read

MAX_PACKET = 1 << 16
_MOST_FDS = 253
"""The kernel's limit on descriptors in one packet."""


def send_packet(sock: socket.socket, m: Message, *fds: int) -> None:
    """Send a message as one packet, with the descriptors ``fds`` attached."""
    packet = wire.dumps(m.to_map())  # packets have a length of their own
    if fds:
        socket.send_fds(sock, [packet], fds)
    else:
        sock.send(packet)


def recv_packet(sock: socket.socket, *known: type[M], fds: list[int] | None = None) -> M:
    """Receive one message of a ``known`` type, appending attached descriptors to ``fds``. Raises ``EOFError`` if the peer has closed."""
    if fds is None:
        packet = sock.recv(MAX_PACKET)
    else:
        packet, received, _, _ = socket.recv_fds(sock, MAX_PACKET, _MOST_FDS)
        fds += received
    if not packet:
        raise EOFError("the peer has closed the socket")
    if (m := read(wire.unpack(packet), *known)) is None:
        raise wire.WireError("the peer sent an unexpected message")
    return m


def report(sock: socket.socket, step: str, e: Exception) -> None:
    """Tell the keeper that ``step`` failed."""
    error = e if isinstance(e, MigError) else CellError(step, f"{type(e).__name__}: {e}" if not isinstance(e, OSError) else str(e))
    send_packet(sock, Failed(step=getattr(e, "step", step), **error.to_wire()))


def restore(spec: CellSpec, worker: Worker, control: socket.socket, tty_control: TerminalControl | None) -> None:
    """Restore the guest on the keeper's request, wait at the barrier for Go, and let CRIU finish. Raises CRIU's errors.

    This process has nothing to do while the keeper keeps the cgroup of CRIU and the guest frozen.
    """
    files: list[int] = []
    descriptions: list[int] = []
    mapped, connections = MappedFiles(), Connections()
    while not isinstance(message := wait(control, tty_control, Open, Connect, Share, Restore, fds=files), Restore):
        if isinstance(message, Open):
            mapped.ahead(message.names)
            _warm_up(spec.img_fd, mapped)
            send_packet(control, Opened())
        elif isinstance(message, Connect):
            connections.make(message.each)
            send_packet(control, Connected())
        elif isinstance(message, Share):
            file_offsets.lead(f"/proc/self/fd/{spec.img_fd}", dict(zip(message.files, files, strict=True)))
            descriptions += files
            files.clear()
    req = options.restore(spec.img_fd, lazy=message.lazy)
    unix_ends.restore(f"/proc/self/fd/{spec.img_fd}", {g.external.key: g.fd for g in spec.ends})
    for g in spec.ends:
        inherit = req.opts.inherit_fd.add()
        inherit.key, inherit.fd = g.external.key, g.alt_fd if g.external.id in message.alternatives else g.fd
    files += shared_memory.lead(f"/proc/self/fd/{spec.img_fd}", dict(zip(message.shared or (), files, strict=True)))
    if spec.mode == "remote":  # at home opening a file asks nobody
        mapped.lead(f"/proc/self/fd/{spec.img_fd}", same=bool(message.same_mapped))
        unlinked.to_cell(f"/proc/self/fd/{spec.img_fd}")
    connections.lead(f"/proc/self/fd/{spec.img_fd}")
    with Terminals(spec.img_fd) as terminals:
        terminals.make()
        dismissed = False

        def notify(name: str, _pid: int) -> bool:
            nonlocal dismissed
            if name == "pre-resume":  # CRIU and the guest wait until we return
                terminals.finish()
                for fd in (*files, *descriptions):
                    os.close(fd)
                send_packet(control, Barrier())
                connections.finish()
                wait(control, tty_control, Go)
                dismissed = True
            return True

        try:
            worker.call(req, notify)
        except CriuError:
            if not dismissed or worker.close() >= 0:  # if CRIU was killed after Go, its death has detached it, which was its last task
                raise
    worker.close()  # ends it: from now on the guest's cgroup holds the guest alone
    send_packet(control, Restored(pid=spec.facts.pid))
    mapped.close()


def _warm_up(img_fd: int, mapped: MappedFiles) -> None:
    """Run the image patching on dummy images so that it is fast during the pause. See :mod:`mig.criu.warmup`."""
    options.restore(img_fd).SerializeToString()
    # if the disk is full, receiving the images fails too
    with contextlib.suppress(OSError), warmup.images(f"/proc/self/fd/{img_fd}") as img:
        mapped.lead(img, same=True)
        ttys.Images(img).look()


class TerminalControl:
    """The session leader's handler for the keeper's requests to change the terminal's foreground group."""

    def __init__(self, sock: socket.socket, foreground: terminal.Foreground) -> None:
        self.sock = sock
        self._foreground = foreground

    def serve_one(self) -> None:
        """Handle one request and send the result. Raises ``EOFError`` if the keeper has closed the socket."""
        order = recv_packet(self.sock, Foreground)
        try:
            if order.group is not None:
                self._foreground.give(order.group)
            else:
                self._foreground.switch(bool(order.on))
        except OSError as e:
            report(self.sock, "terminal", e)
        else:
            send_packet(self.sock, Done())


def wait(control: socket.socket, tty_control: TerminalControl | None, *due: type[M], fds: list[int] | None = None) -> M:
    """Return the keeper's next message on ``control``, serving terminal requests meanwhile. Attached descriptors are appended to
    ``fds``.
    """
    while tty_control is not None:
        ready = readable(control, tty_control.sock)
        if control in ready:
            break
        tty_control.serve_one()
    return recv_packet(control, *due, fds=fds)


def serve_forever(
    guest: int, control: socket.socket, tty_control: TerminalControl | None, *, leader: int = 0, cursor: PidCursor | None = None
) -> NoReturn:
    """Reap children and serve terminal requests forever. State changes of the child ``guest`` are reported to the keeper.

    ``leader`` is a child of PID 1 that leads the session of the guest's terminal. If someone kills it the guest gets SIGHUP, so the
    whole cell exits to keep that from being reported as the guest's own exit. ``cursor`` is checked at regular intervals.
    """
    wakeup_r, wakeup_w = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wakeup_w, warn_on_full_buffer=False)
    while True:
        _reap(guest, control, leader)
        sources: list[int | socket.socket] = [wakeup_r, *([tty_control.sock] if tty_control is not None else [])]
        ready = readable(*sources) if cursor is None else readable(*sources, cursor.link, seconds=cursor.timeout)
        if cursor is not None and not cursor.check():
            cursor = None
        if wakeup_r in ready:
            os.read(wakeup_r, 4096)
        if tty_control is not None and tty_control.sock in ready:
            try:
                tty_control.serve_one()
            except EOFError:  # the keeper ends; the cell is killed with it
                tty_control = None


def _reap(guest: int, control: socket.socket, leader: int) -> None:
    changes = list(_changes())
    if any(pid == leader and (os.WIFSIGNALED(status) or os.WIFEXITED(status)) for pid, status, _ in changes):
        os._exit(1)
    for pid, status, used in changes:
        if pid != guest:
            continue
        try:
            if os.WIFSTOPPED(status):
                send_packet(control, Stopped(sig=os.WSTOPSIG(status)))
            elif os.WIFCONTINUED(status):
                send_packet(control, Continued())
            else:
                send_packet(control, Exited(status=status, utime=used.ru_utime, stime=used.ru_stime))
        except ConnectionError:  # the keeper has exited
            return


def _changes() -> Iterator[tuple[int, int, resource.struct_rusage]]:
    with contextlib.suppress(ChildProcessError):
        while (change := os.wait4(-1, os.WNOHANG | os.WUNTRACED | os.WCONTINUED))[0]:
            yield change
