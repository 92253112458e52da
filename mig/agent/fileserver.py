"""``python -m mig.agent.fileserver``: the process that serves home's files to the host of one guest; a child of the home agent.

The token is read from ``--token-fd``. ``--control-fd`` is a unix stream socket for the agent's orders (:mod:`mig.messages.file_server`);
the server exits on ``quit`` or EOF there. ``--ask-fd`` is a socket for the server's own queries
(:mod:`mig.agent.resources.fileserver_queries`). It listens on the address ``--listen``. Further options:

* ``--barrier-fd``: the socket to the agent's relay (:mod:`mig.homefs.coherence.barrier`).
* ``--relay-fd``: the control socket of the agent's relay. Without it, the server starts its own.
* ``--stand-in``: the PID of the guest's deputy.
* ``--root``: the tree that is served, and ``--partial`` if that is incomplete (:mod:`mig.guard.files.partial`).
* ``--view-namespace-fd`` and ``--view-root-fd``: a sandbox whose files are served instead (:mod:`mig.sandbox.view`).
* ``--bare``: no encryption, for tests whose client is on this machine.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial

from mig import logs, process_names, spawn, standby, timeouts, wire
from mig.agent.resources.fileserver_queries import QueryClient
from mig.checkpoints.files.recorder import Recorder
from mig.errors import BadInput, MigError
from mig.homefs import parking
from mig.homefs.callers import default_answer
from mig.homefs.coherence.mappings import never_mapped
from mig.homefs.guest import Guest
from mig.homefs.locks import owner_thread
from mig.homefs.locks.killed_cell import never_dying
from mig.homefs.locks.wait import allow_interrupts
from mig.homefs.protocol import TOKEN_SIZE
from mig.homefs.reopen import refused
from mig.homefs.server import HomeServer
from mig.homefs.special.service_sockets import no_proxies
from mig.kernel import libc, openers, syscalls
from mig.kernel.ready import readable
from mig.messages import file_server as f
from mig.messages.message import Message, read
from mig.os_errors import explain_exception, failure, shortage
from mig.sandbox.view import View
from mig.trust import links, listening, relay_control

_RELEASE_S = 0.1


class ClientListener:
    """The TCP listener to which the guest's hosts connect."""

    def __init__(self, server: HomeServer, addr: str) -> None:
        self._server = server
        self._listener = self._open(addr, 0)

    @property
    def port(self) -> int:
        """The port, which stays the same when the address changes."""
        return int(self._listener.getsockname()[1])

    def move(self, addr: str) -> None:
        """Listen on ``addr`` instead of the previous address. Raises :class:`MigError`."""
        if listening.covers(self._listener, addr):
            return
        try:
            fresh = self._open(addr, self.port)
        except OSError as e:
            raise MigError(f"the guest's files cannot be served on {addr}: {e}") from e
        self.close()
        self._listener = fresh

    def _open(self, addr: str, port: int) -> socket.socket:
        listener = listening.open_at(addr, port, 16)
        threading.Thread(target=self._server.serve_forever, args=(listener,), name="accept", daemon=True).start()
        return listener

    def close(self) -> None:
        """Stop accepting connections."""
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


def answer(server: HomeServer, listener: ClientListener, recorder: Recorder, m: wire.Map) -> Message:
    """Execute one order of the agent, and return the reply. Raises :class:`MigError` if the order fails or is unknown."""
    request = read(m, *f.ORDERS)
    if isinstance(request, (f.NoteUse, f.TrackFiles, f.Mark)):
        server.begin_logging()
    match request:
        case f.Groups(groups=groups):
            server.groups.update(groups)
            return f.GroupsKnown()
        case f.Serve(guest=guest, leaving=leaving):
            server.guest = Guest.from_map(guest.to_map())
            server.sharing.set_originals(leaving or ())
            return f.GuestKnown()
        case f.Share(pid=pid, fds=fds, leaving=leaving, has_exited=has_exited):
            if leaving:
                _claim_numbers(server, leaving)
            server.descriptions.take(pid, fds)
            if has_exited:
                server.kept_writers.release_all()
                _wait_for_inherited(server)
            if fds:
                server.guest_locks.start_worker()
            if server.is_view:
                server.synthetic.give(server.root_fd, {index: d.fd for index, d in server.descriptions.by_index.items()})
            return f.Shared()
        case f.Expire(heard=heard):
            misnamed = server.misnamed()  # first, because expiring forgets which file the host has cached under each name
            return f.Expired(complete=server.expire(heard=heard), misnamed=misnamed)
        case f.AskOriginals():
            originals = [dataclasses.replace(o, path=server.guests_path(o.path)) for o in server.originals()]
            return f.Originals(files=originals, databases=[server.guests_path(path) for path in server.note_databases()])
        case f.AskReplaced():
            return f.Misnamed(misnamed=server.replaced())
        case f.AskMisnamed():
            return f.Misnamed(misnamed=server.misnamed(tell=True), databases=server.split_databases())
        case f.Keep(names=names):
            return f.Kept(count=server.names.keep(names, server.guest, server.groups))
        case f.Names(back=back, done=done):
            if back:
                server.names.put_back(server.guest, server.groups)
            if done:
                server.names.forget(server.guest, server.groups)
            return f.NamesSettled()
        case f.AskLocks():
            return f.Locks(locks=server.locks())
        case f.AskMounts():
            return f.Mounts(mounts=[mount.name for mount in server.mounts()])
        case f.Inherit(pids=pids, locked=locked):
            server.held.track(pids)
            server.guest_locks.from_home(pids, locked=locked)
            server.kept_writers.from_home(pids, but={d.key for d in server.descriptions.by_index.values()})
            return f.Inherited()
        case f.HandOver():
            server.guest_locks.from_mount()
            server.kept_writers.from_mount(server.open_files())
            return f.HandedOver()
        case f.Arrived():
            server.guest_locks.commit_move()
            server.kept_writers.commit_move(server.open_files())
            return f.ArrivalKnown()
        case f.GivenUp():
            lost = server.guest_locks.abort_move()
            server.kept_writers.abort_move()
            return f.LocksBack(lost=lost)
        case f.AskRefused(files=files):
            return f.Refused(files=refused(server, [(str(path), int(needs)) for path, needs in files]))
        case f.LetGo(file=file):
            return f.Gone(done=server.invalidate_mapped(file))
        case f.Listen(addr=addr):
            listener.move(addr)
            return f.Moved()
        case f.Service(number=number):
            return f.ServiceFile(fd=server.services.fd(number))
        case f.AskDescription(index=index):
            return f.ServiceFile(fd=d.fd if (d := server.descriptions.by_index.get(index)) else -1)
        case f.NoteUse(file=file):
            server.note_use(file)
            return f.UseNoted()
        case f.TrackFiles() as order:
            with _named("what the guest reads cannot be logged"):
                return f.Tracking(unwritten=recorder.track(order))
        case f.ListFiles(directory=directory):
            with _named("the guest's files cannot be listed"):
                return f.Listed(files=[vars(e) for e in recorder.manifest(directory)])
        case f.Mark(number=number, directory=directory):
            server.mark(number, directory)
            return f.Marked()
        case f.Replicate(directory=directory, uid=uid):
            server.replicate(directory, uid)
            return f.Replicating()
        case f.ForgetMarks(before=before):
            server.forget_marks(before)
            return f.MarksForgotten()
        case f.Undo(to=to, directory=directory):
            result = server.undo(to, directory)
            server.guest_locks.on_restart()
            server.kept_writers.on_restart()
            return f.Undone(conflicts=result.conflicts, files=result.files, bytes=result.bytes, warnings=result.doubts or None)
        case f.Park():
            libc.set_name(standby.NAME)
            return f.Parked(done=server.park())
        case f.Unpark(token=token, deputy=deputy, questions=fd) if isinstance(server.listener, QueryClient):
            process_names.apply("mig.agent.fileserver")
            os.dup2(out := libc.pidfd_getfd(os.getppid(), 2), 2)
            os.dup2(out, 1)
            os.close(out)
            server.listener.connect(socket.socket(fileno=libc.pidfd_getfd(os.getppid(), fd)))
            return f.Unparked(mount=server.unpark(token, deputy))
        case f.Quit():
            return f.Bye()
    raise BadInput(f"the file server has no operation {m.get('op')!r}")


def _wait_for_inherited(server: HomeServer) -> None:
    """Wait for the RELEASE of each inherited file that is open for writing, which close(2) does not. Until then it cannot be executed."""
    deadline = time.monotonic() + _RELEASE_S
    while time.monotonic() < deadline:
        files = [file for mount in server.mounts() if not mount.fenced for file in list(mount.handles.files.values())]
        if not any(file.inherited >= 0 and file.flags & os.O_ACCMODE for file in files):
            return
        time.sleep(0.0005)


def _claim_numbers(server: HomeServer, pids: list[int]) -> None:
    """Reserve the inode numbers of the guest's open files, before a host looks up the directories above them or anything else."""
    if not server.number_owners.claim_open_files(pids) and server.mounts():  # a node that lingers from the previous guest may have one
        if not server.park_rest():
            raise MigError("the host does not confirm that it has dropped the previous job's files")
        server.number_owners.claim_open_files(pids)


@contextlib.contextmanager
def _named(what: str) -> Iterator[None]:
    try:
        yield
    except OSError as e:
        raise failure(what, e) from e


def serve(server: HomeServer, listener: ClientListener, recorder: Recorder, control: socket.socket, orders: select.epoll) -> None:
    """Answer the agent's orders until it sends ``quit`` or is gone. ``orders`` watches ``control``."""
    while True:
        while not orders.poll(1.0):
            pass  # Python runs a signal's handler only here, and a signal that comes just before the wait does not interrupt it
        try:
            m = wire.recv(control)
        except EOFError:
            return
        try:
            reply = answer(server, listener, recorder, m)
        except MigError as e:
            reply = f.Failed(error=e.to_wire())
        except Exception as e:
            if not shortage(e):
                raise
            reply = f.Failed(error=explain_exception(e).to_wire())  # the guest would not survive our exit
        wire.send(control, **reply.to_map())
        if reply.op == f.Bye.op:
            return
        if reply == f.Parked(done=True) and not _linger(server, control):
            return


def _linger(server: HomeServer, control: socket.socket) -> bool:
    """Park the remaining nodes in stages until the agent's next order (:mod:`mig.homefs.parking`). Return False if that fails."""
    for seconds, keep_installed in ((parking.LINGER_S, True), (server.validity.installed_s, False)):
        if ready := readable(control.fileno(), server.changes.uninstalled, seconds=seconds):
            return control.fileno() in ready or server.park_rest()  # a removed file's space is freed with our descriptor
        if not server.park_rest(keep_installed=keep_installed):
            return False
    return True


def main() -> None:
    """Serve until the agent ends us."""
    given = spawn.options("--partial", "--bare")
    fds = {option: int(value) for option, value in given.items() if option.endswith("-fd")}
    if "--partial" in given and "--ask-fd" not in fds:
        sys.exit("mig.agent.fileserver: --partial needs --ask-fd, on which missing files are reported")
    libc.pdeathsig()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the terminal's, meant for the guest
    logs.to_stderr(who="file server")
    logs.about("")  # it outlasts the move for which it was started
    with contextlib.suppress(OSError):  # reported when the guest takes a lock
        owner_thread.library()  # later, its open could wait for this process (mig.homefs.coherence.contents)
    is_view = "--view-root-fd" in fds
    root = View(fds["--view-namespace-fd"], fds["--view-root-fd"]).mount_privately() if is_view else given.get("--root", "/")
    allow_interrupts()
    openers.block_signals()
    with os.fdopen(fds["--token-fd"], "rb") as file:
        token = file.read(TOKEN_SIZE)
    secure = None if "--bare" in given else lambda s: links.answer(s, dead_after=timeouts.grace())[0]
    ask, offer, dying, parts, questions = never_mapped, no_proxies, never_dying, None, None
    if "--ask-fd" in fds:
        questions = QueryClient(socket.socket(fileno=fds["--ask-fd"]))
        ask, offer, dying = questions.ask, questions.offer, questions.dying
        if "--partial" in given:
            from mig.guard.files.partial import BlankFiller  # a slow import that few jobs need

            parts = BlankFiller.of(questions.lacks)
    server = HomeServer(
        token, root, is_view=is_view, secure=secure, ask=ask, offer=offer, ask_dying=dying, listener=questions, parts=parts,
        deputy_pid=int(given.get("--stand-in", 0)), ask_caller=default_answer if questions is None else questions.caller,
    )  # fmt: skip
    if questions is not None:
        questions.known_as = server.number_owners.known_as
    if "--barrier-fd" in fds:
        server.start_barrier(socket.socket(fileno=fds["--barrier-fd"]))
    if "--relay-fd" in fds:
        relay_control.borrow(socket.socket(fileno=fds["--relay-fd"]))
    elif "--bare" not in given:
        relay_control.start()
    control = socket.socket(fileno=fds["--control-fd"])
    control.set_inheritable(False)
    is_ending = partial(syscalls.poll, control.fileno(), select.POLLRDHUP, 0)
    owner_thread.survive_signals(is_ending, partial(server.listener.warn, unreliable=False))
    recorder = Recorder(server)
    listener = ClientListener(server, given["--listen"])
    orders = select.epoll()  # unlike poll(2), it works with any limit on descriptors
    orders.register(control, select.EPOLLIN)
    wire.send(control, **f.Listening(port=listener.port).to_map())
    try:
        serve(server, listener, recorder, control, orders)
    finally:
        orders.close()
        listener.close()
        server.close()


if __name__ == "__main__":
    process_names.run_main(main)
