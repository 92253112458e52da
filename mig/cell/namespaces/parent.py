"""What the processes of a cell do once they stand: the parent restores and watches the guest, the others hold their numbers.

The parent (the foster parent, or pid 1 itself) talks with the keeper over one packet socket, ``control``; the process that leads the
session obeys it over another, ``desk``, about the terminal.  They are two processes or one.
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
from mig.cell.namespaces.ptys import Terminals
from mig.cell.namespaces.spec import CellError, CellSpec
from mig.cell.restore import shared_memory
from mig.cell.restore.connections import Connections
from mig.cell.restore.mapped_files import OpenedOnce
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
"""In one packet (the kernel's limit)."""


def say(sock: socket.socket, m: Message, *fds: int) -> None:
    """One packet, one message, with descriptors."""
    packet = wire.dumps(m.to_map())  # packets have a length of their own
    if fds:
        socket.send_fds(sock, [packet], fds)
    else:
        sock.send(packet)


def hear(sock: socket.socket, *known: type[M], fds: list[int] | None = None) -> M:
    """The next packet; raises ``EOFError`` when the other side is gone.  Descriptors that come along are added to ``fds``."""
    if fds is None:
        packet = sock.recv(MAX_PACKET)
    else:
        packet, came, _, _ = socket.recv_fds(sock, MAX_PACKET, _MOST_FDS)
        fds += came
    if not packet:
        raise EOFError("the other side is gone")
    if (m := read(wire.unpack(packet), *known)) is None:
        raise wire.WireError("the other side says what is not due")
    return m


def report(sock: socket.socket, step: str, e: Exception) -> None:
    """Tell the keeper that ``step`` failed."""
    error = e if isinstance(e, MigError) else CellError(step, f"{type(e).__name__}: {e}" if not isinstance(e, OSError) else str(e))
    say(sock, Failed(step=getattr(e, "step", step), **error.to_wire()))


def restore(spec: CellSpec, worker: Worker, control: socket.socket, desk: Desk | None) -> None:
    """Wait for the word, restore, stand at the barrier until the next word, and let the guest go.  Raises what CRIU says.

    Nothing here has to run while the keeper holds the guest's cgroup frozen, in which CRIU and the guest are.
    """
    files: list[int] = []
    descriptions: list[int] = []
    once, connections = OpenedOnce(), Connections()
    while not isinstance(word := wait(control, desk, Open, Connect, Share, Restore, fds=files), Restore):
        if isinstance(word, Open):
            once.ahead(word.names)
            _rehearse(spec.img_fd, once)
            say(control, Opened())
        elif isinstance(word, Connect):
            connections.make(word.each)
            say(control, Connected())
        elif isinstance(word, Share):
            file_offsets.lead(f"/proc/self/fd/{spec.img_fd}", dict(zip(word.files, files, strict=True)))
            descriptions += files
            files.clear()
    req = options.restore(spec.img_fd, lazy=word.lazy)
    unix_ends.restore(f"/proc/self/fd/{spec.img_fd}", {g.external.key: g.fd for g in spec.ends})
    for g in spec.ends:
        inherit = req.opts.inherit_fd.add()
        inherit.key, inherit.fd = g.external.key, g.alt_fd if g.external.id in word.alternatives else g.fd
    files += shared_memory.lead(f"/proc/self/fd/{spec.img_fd}", dict(zip(word.shared or (), files, strict=True)))
    if spec.mode == "remote":  # at home opening a file asks nobody
        once.lead(f"/proc/self/fd/{spec.img_fd}", same=bool(word.same_mapped))
        unlinked.to_cell(f"/proc/self/fd/{spec.img_fd}")
    connections.lead(f"/proc/self/fd/{spec.img_fd}")
    with Terminals(spec.img_fd) as terminals:
        terminals.make()
        dismissed = False

        def notify(name: str, _pid: int) -> bool:
            nonlocal dismissed
            if name == "pre-resume":  # CRIU and the guest stand still until we answer
                terminals.finish()
                for fd in (*files, *descriptions):
                    os.close(fd)
                say(control, Barrier())
                connections.finish()
                wait(control, desk, Go)
                dismissed = True
            return True

        try:
            worker.call(req, notify)
        except CriuError:
            if not dismissed or worker.close() >= 0:  # all that it had left to do was to let go, which its death has done
                raise
    worker.close()  # ends it: from now on the guest's cgroup holds the guest alone
    say(control, Restored(pid=spec.facts.pid))
    once.close()


def _rehearse(img_fd: int, once: OpenedOnce) -> None:
    """See :mod:`mig.criu.warmup`."""
    options.restore(img_fd).SerializeToString()
    with contextlib.suppress(OSError), warmup.images(f"/proc/self/fd/{img_fd}") as img:  # without room the images will not come either
        once.lead(img, same=True)
        ttys.Images(img).look()


class Desk:
    """The terminal's side of the keeper's orders."""

    def __init__(self, sock: socket.socket, foreground: terminal.Foreground) -> None:
        self.sock = sock
        self._foreground = foreground

    def serve_one(self) -> None:
        """Obey one order and say how it went; raises ``EOFError`` when there will be no more."""
        order = hear(self.sock, Foreground)
        try:
            if order.group is not None:
                self._foreground.give(order.group)
            else:
                self._foreground.switch(bool(order.on))
        except OSError as e:
            report(self.sock, "terminal", e)
        else:
            say(self.sock, Done())


def wait(control: socket.socket, desk: Desk | None, *due: type[M], fds: list[int] | None = None) -> M:
    """The keeper's next word on ``control``, obeying orders for the terminal meanwhile.  ``fds``: as for :func:`hear`."""
    while desk is not None:
        ready = readable(control, desk.sock)
        if control in ready:
            break
        desk.serve_one()
    return hear(control, *due, fds=fds)


def attend(guest: int, control: socket.socket, desk: Desk | None, *, leader: int = 0) -> NoReturn:
    """Reap for ever, telling the keeper what becomes of ``guest`` if it is our child; obey orders for the terminal.

    ``leader``: a child of ours, pid 1, that leads the session of the guest's terminal.  It ends only when somebody kills it, and then the
    guest gets a SIGHUP: the whole cell ends, and nobody takes that for the guest's own end.
    """
    bell, ring = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(ring, warn_on_full_buffer=False)
    while True:
        _reap(guest, control, leader)
        sources: list[int | socket.socket] = [bell, *([desk.sock] if desk is not None else [])]
        ready = readable(*sources)
        if bell in ready:
            os.read(bell, 4096)
        if desk is not None and desk.sock in ready:
            try:
                desk.serve_one()
            except EOFError:  # the keeper ends; the cell is killed with it
                desk = None


def _reap(guest: int, control: socket.socket, leader: int) -> None:
    changes = list(_changes())
    if any(pid == leader and (os.WIFSIGNALED(status) or os.WIFEXITED(status)) for pid, status, _ in changes):
        os._exit(1)
    for pid, status, used in changes:
        if pid != guest:
            continue
        try:
            if os.WIFSTOPPED(status):
                say(control, Stopped(sig=os.WSTOPSIG(status)))
            elif os.WIFCONTINUED(status):
                say(control, Continued())
            else:
                say(control, Exited(status=status, utime=used.ru_utime, stime=used.ru_stime))
        except ConnectionError:  # the keeper is gone: nobody is left to be told
            return


def _changes() -> Iterator[tuple[int, int, resource.struct_rusage]]:
    with contextlib.suppress(ChildProcessError):
        while (change := os.wait4(-1, os.WNOHANG | os.WUNTRACED | os.WCONTINUED))[0]:
            yield change
