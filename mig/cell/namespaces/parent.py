"""The restore of a guest by its parent in the cell.

The parent (possibly PID 1) talks to the keeper over the packet socket ``control``. The session leader, which may be the same process,
takes the keeper's terminal requests over a second socket.
"""

from __future__ import annotations

import contextlib
import os
import socket

from mig import wire
from mig.cell.namespaces.mounts import FILES, TOOLBOX
from mig.cell.namespaces.ptys import Terminals
from mig.cell.namespaces.spec import CellError, CellSpec
from mig.cell.restore import deleted_files, shared_memory
from mig.cell.restore.connections import Connections
from mig.cell.restore.mapped_files import MappedFiles
from mig.cell.restore.sandbox_entry import SandboxEntry
from mig.criu import file_offsets, inherited_areas, options, ttys, two_way_pipes, unix_ends, unlinked, warmup
from mig.criu.log import CriuError
from mig.criu.session import Worker
from mig.errors import MigError
from mig.kernel import as_owner
from mig.kernel.ready import readable
from mig.kernel.seqpacket import skip_reset
from mig.messages.cell import Barrier, Connect, Connected, Done, Failed, Foreground, Go, Open, Opened, Restore, Restored, Share
from mig.messages.message import Message, read
from mig.sandbox.view import given_name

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


def recv_packet[M: Message](sock: socket.socket, *known: type[M], fds: list[int] | None = None) -> M:
    """Receive one message of a ``known`` type, appending attached descriptors to ``fds``. Raises ``EOFError`` if the peer has closed."""
    if fds is None:
        packet = skip_reset(lambda: sock.recv(MAX_PACKET))
    else:
        packet, received, _, _ = skip_reset(lambda: socket.recv_fds(sock, MAX_PACKET, _MOST_FDS))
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


def restore(
    spec: CellSpec, worker: Worker, control: socket.socket, tty_control: TerminalControl | None, sandbox: SandboxEntry | None
) -> None:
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
            connections.make(message.each, spec.facts.uid)
            send_packet(control, Connected())
        elif isinstance(message, Share):
            file_offsets.lead(f"/proc/self/fd/{spec.img_fd}", dict(zip(message.files, files, strict=True)))
            descriptions += files
            files.clear()
    req = options.restore(spec.img_fd, lazy=message.lazy)
    inherited_areas.separate(f"/proc/self/fd/{spec.img_fd}")
    two_way_pipes.adjust(f"/proc/self/fd/{spec.img_fd}")
    root = "" if sandbox is None or sandbox.view is None else f"/proc/self/fd/{sandbox.view.root}"
    temporary = deleted_files.rename(f"/proc/self/fd/{spec.img_fd}", root, as_owner.of(spec.facts))
    unix_ends.restore(f"/proc/self/fd/{spec.img_fd}", {g.external.key: g.fd for g in spec.ends})
    for g in spec.ends:
        inherit = req.opts.inherit_fd.add()
        inherit.key, inherit.fd = g.external.key, g.alt_fd if g.external.id in message.alternatives else g.fd
    files += shared_memory.lead(f"/proc/self/fd/{spec.img_fd}", dict(zip(message.shared or (), files, strict=True)))
    if spec.mode == "remote":  # at home opening a file asks nobody
        if not spec.facts.has_view:
            mapped.lead(f"/proc/self/fd/{spec.img_fd}", same=bool(message.same_mapped))
        unlinked.to_cell(f"/proc/self/fd/{spec.img_fd}")
    connections.lead(f"/proc/self/fd/{spec.img_fd}")
    with Terminals(spec.img_fd) as terminals:
        terminals.make(spec.facts.uid)
        if sandbox is not None:
            sandbox.lead(f"/proc/self/fd/{spec.img_fd}", lambda index: f"{FILES}{TOOLBOX}/{given_name(index)}")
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
            worker.call(req, notify, None if sandbox is None else (sandbox.arrivals, sandbox.admit))
        except CriuError:
            if not dismissed or worker.close() >= 0:  # if CRIU was killed after Go, its death has detached it, which was its last task
                deleted_files.remove(temporary, as_owner.of(spec.facts))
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
    """The session leader's handler for the keeper's requests to give the terminal ``slave`` to a group during the restore.

    The process must ignore SIGTTOU, because it is in the background itself. ``foreground`` is the guest's last foreground group, and
    ``background`` a group outside the guest, or 0.
    """

    def __init__(self, sock: socket.socket, slave: int, foreground: int, background: int) -> None:
        self.sock, self.slave, self.foreground, self.background = sock, slave, foreground, background

    def serve_one(self) -> None:
        """Handle one request and send the result. Raises ``EOFError`` if the keeper has closed the socket."""
        group = recv_packet(self.sock, Foreground).group
        assert group is not None  # only a running guest is put in the background
        try:
            os.tcsetpgrp(self.slave, group)
        except OSError as e:
            report(self.sock, "terminal", e)
            return
        if group != self.background:
            self.foreground = group
        send_packet(self.sock, Done())


def wait[M: Message](control: socket.socket, tty_control: TerminalControl | None, *due: type[M], fds: list[int] | None = None) -> M:
    """Return the keeper's next message on ``control``, serving terminal requests meanwhile. Attached descriptors are appended to
    ``fds``.
    """
    while tty_control is not None:
        ready = readable(control, tty_control.sock)
        if control in ready:
            break
        tty_control.serve_one()
    return recv_packet(control, *due, fds=fds)
