"""Mount home's files on a host: connect to the server, mount /dev/fuse and start the pumps.

The mount is ``nosuid,nodev``.  Home checks every access; where that is not enough, this kernel checks mode bits first
(``default_permissions``).  Once a connection is lost, accesses fail (ENOTCONN, ECONNABORTED or EIO) instead of hanging.  Those of a
running guest block instead (:meth:`FuseMount.hold`), because it would take the failure for a real I/O error and continue.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import random
import signal
import socket
import threading
import time
from collections.abc import Callable, Sequence

from mig import timeouts, wire
from mig.errors import MigError
from mig.homefs import protocol as p
from mig.homefs.client import pump
from mig.kernel import anon_devices, libc, mount_api, mounts, tracepoints
from mig.kernel.fullio import write_all
from mig.kernel.ready import readable
from mig.trust import relay_control

log = logging.getLogger(__name__)

FUSE_DEV_IOC_CLONE = 0x8004E500
CHANNELS = 2
"""Request connections per mount.  More do not help: the server's threads share one interpreter lock."""
MINORS = range(256, 768)
"""Minor device numbers for mounts.  The kernel allocates the lowest first, so these are likely to be free on the next host too."""


class MountError(MigError):
    """Home's files could not be mounted; nothing is left of the attempt."""


Connections = tuple[list[socket.socket], socket.socket]
Dial = Callable[[str, int], socket.socket]


def _bare(addr: str, port: int) -> socket.socket:
    """Connect without encryption, to a server on this machine."""
    return socket.create_connection((addr, port), timeout=timeouts.MOUNTED())


def connect(
    addr: str, port: int, token: bytes, *, channels: int = CHANNELS, mount_id: bytes | None = None, dial: Dial = _bare
) -> Connections:
    """Open the request connections and the notification connection of a new mount to the server at ``addr``.  Blocks.

    ``dial`` opens one connection; use :func:`mig.trust.links.dial` for another machine.  Raises :class:`MountError` if the server is
    unreachable or rejects ``token``.
    """
    mount_id = os.urandom(p.MOUNT_ID_SIZE) if mount_id is None else mount_id
    made: list[socket.socket] = []
    try:
        for kind in [p.REQUESTS] * channels + [p.NOTIFICATIONS]:
            s = dial(addr, port)
            made.append(s)
            s.settimeout(timeouts.MOUNTED())
            wire.tune(s)
            s.sendall(p.GREETING.pack(token, kind, mount_id))
            if wire.recv_exact(s, len(p.ACCEPTED)) != p.ACCEPTED:
                raise MountError(f"what listens on {addr} port {port} is not home's file server")
            s.settimeout(None)
    except BaseException as e:
        for s in made:
            s.close()
        if isinstance(e, (EOFError, ConnectionError)) and made:
            raise MountError(f"the server of home's files on {addr} port {port} did not accept us") from e
        if isinstance(e, OSError):
            raise MountError(f"the server of home's files on {addr} port {port} cannot be reached: {e.strerror or e}") from e
        raise
    return made[:-1], made[-1]


class FuseMount:
    """Home's files mounted at ``mountpoint`` in our mount namespace, over connections from :func:`connect`.

    The constructor takes ownership of the sockets, blocks for a few milliseconds and raises :class:`MountError`.  ``pids`` are the
    request pumps of unencrypted connections, which exit with us.  The eventfd ``down`` becomes readable when the mount has failed: poll it,
    do not read it.

    ``checked``: this kernel checks permissions too.  Processes with different credentials need that, because they share cached entries;
    but the check ignores ACLs and knows only the groups that the guest has here.

    ``wanted`` is the device number (``st_dev``) that the guest has seen so far, requested up to ``tries`` times; ``device`` is the
    actual one.
    """

    def __init__(
        self, mountpoint: str | os.PathLike[str], connections: Sequence[socket.socket], notify: socket.socket, *, checked: bool = True,
        wanted: int = 0, tries: int = 1,
    ) -> None:  # fmt: skip
        self.mountpoint = os.fspath(mountpoint)
        self.pids: list[int] = []
        self.links: set[int] = {os.fstat(s.fileno()).st_ino for s in (*connections, notify)}
        """The numbers of its connections (:mod:`mig.trust.relay_control`)."""
        self._detached = -1
        self._carried: list[int] = []
        self._devices: list[int] = []
        """Descriptors of /dev/fuse and its clones. The kernel fails the requests that were read from one when that is closed."""
        self._notify = notify
        self._notifications: pump.NotificationPump | None = None
        self._watcher: threading.Thread | None = None
        self._abort_lock = threading.Lock()
        self._abort_file = self._generations = -1
        self._held = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.down = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        try:
            fuse, self.device = _mount(self.mountpoint, ",default_permissions" * checked, wanted, tries)
            self._devices.append(fuse)
            self._start(connections)
        except (OSError, EOFError, RuntimeError) as e:  # RuntimeError: no thread can be started
            if self._devices:
                libc.umount2(self.mountpoint, libc.MNT_DETACH)
            self.abort()
            os.close(self.down)
            os.close(self._held)
            raise MountError(f"home's files cannot be mounted at {self.mountpoint}: {e}") from e
        finally:
            for s in connections:
                s.close()

    def _start(self, connections: Sequence[socket.socket]) -> None:
        """Initialize the new mount, and start forwarding its requests and notifications."""
        first = self._devices[0]
        self._abort_file = mounts.open_in("fusectl", f"{tracepoints.kernel_device(self.device)}/abort", os.O_WRONLY)
        self._generations = pump.generations()
        _initialise(first, connections[0])  # alone: a clone cannot read before the connection is initialised
        for _ in connections[1:]:
            self._devices.append(clone := os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC))
            fcntl.ioctl(clone, FUSE_DEV_IOC_CLONE, first.to_bytes(4, "little"))
        for device, connection in zip(self._devices, connections, strict=True):
            if connection.family == socket.AF_UNIX:  # our end of an encrypted connection, whose relay forwards the messages
                self._carried.append(relay_control.carry_fuse(connection, device, self.down, self._generations))
            else:
                self.pids.append(pump.spawn(device, connection, self.down, self._abort_file))
        if self._carried:
            relay_control.abort_on_death(self._abort_file)
            relay_control.ignore_releases(self._notify)
        self._notifications = pump.NotificationPump(first, self._notify, self.down, self._generations)
        self._start_watcher()

    def _start_watcher(self) -> None:
        watcher = threading.Thread(target=self._release_unless_held, name="mount", daemon=True)
        watcher.start()
        self._watcher = watcher

    def _release_unless_held(self) -> None:
        if self._held not in readable(self.down, self._held):
            self.release()

    def hold(self) -> None:
        """Make accesses block until :meth:`abort`, instead of failing, if the mount goes down.

        Call this before the guest runs, and kill the guest before aborting.  Raises :class:`MountError` if the mount is already down.
        """
        os.eventfd_write(self._held, 1)  # in this order: if the watcher has seen only that the mount is down, we see it too
        if readable(self.down, seconds=0):
            raise MountError("the connection to home's files has ended")

    def unhold(self) -> None:
        """Undo :meth:`hold` for the next guest, whose start would otherwise block on a mount that is down."""
        if self._watcher is not None:
            self._watcher.join()
        os.eventfd_read(self._held)
        self._start_watcher()

    def park(self) -> None:
        """Detach the mount from its mount point, and keep it with its caches for :meth:`unpark`.  Raises ``OSError``."""
        top = os.open(self.mountpoint, os.O_PATH | os.O_CLOEXEC)
        try:
            self._detached = mount_api.clone(top)
        finally:
            os.close(top)
        libc.umount2(self.mountpoint, libc.MNT_DETACH)

    def unpark(self, mountpoint: str | os.PathLike[str]) -> None:
        """Attach the parked mount at ``mountpoint``.  Raises ``OSError``."""
        target = os.open(mountpoint, os.O_PATH | os.O_CLOEXEC)
        try:
            mount_api.attach(self._detached, target)
        finally:
            os.close(target)
        os.close(self._detached)
        self.mountpoint, self._detached = os.fspath(mountpoint), -1

    def descriptors(self) -> set[int]:
        """Return all descriptors that the mount keeps open."""
        sockets = (self._notify, *(self._notifications.renamed if self._notifications else ()))
        return {*self._devices, *(s.fileno() for s in sockets), self._abort_file, self._generations, self._held, self.down, self._detached}

    def take_renamed(self) -> list[str]:
        """See :meth:`pump.NotificationPump.take_renamed`."""
        return self._notifications.take_renamed() if self._notifications else []

    def wait_down(self, *others: int) -> bool:
        """Block until the mount has failed or was aborted, or one of ``others`` is readable.  Returns whether the mount is down."""
        down = os.dup(self.down)  # that number may soon be another's
        try:
            return down in readable(down, *others)
        finally:
            os.close(down)

    def release(self) -> None:
        """Fail all pending and future accesses to the mount; callable from any thread."""
        with self._abort_lock:
            if self._abort_file >= 0:
                write_all(self._abort_file, b"1")

    def abort(self) -> None:
        """Stop the pumps and fail all pending and future accesses to the mount.  Idempotent."""
        self.release()
        if self.down >= 0:
            os.eventfd_write(self.down, 1)
        if self._notifications is not None:
            self._notifications.stop()
        if self._watcher is not None:
            self._watcher.join()
        self._notifications = self._watcher = None
        self._notify.close()
        with self._abort_lock:
            for fd in (*self._devices, self._generations, self._abort_file):
                if fd >= 0:
                    os.close(fd)
            self._devices, self._generations, self._abort_file = [], -1, -1
        for number in self._carried:
            relay_control.end(number)
        self._carried = []
        for pid in self.pids:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue  # reaped by somebody else
        for pid in self.pids:
            try:
                os.waitpid(pid, 0)
            except ChildProcessError:
                continue
        self.pids = []

    def close(self) -> None:
        """Unmount lazily from our namespace and stop the pumps.  Idempotent."""
        if self.down < 0:
            return
        if self._detached >= 0:
            os.close(self._detached)
            self._detached = -1
        try:
            libc.umount2(self.mountpoint, libc.MNT_DETACH)
        except OSError as e:
            if e.errno not in (errno.EINVAL, errno.ENOENT):  # not mounted any more
                raise
        self.abort()
        os.close(self.down)
        os.close(self._held)
        self.down = -1


def _mount(mountpoint: str, options: str, wanted: int, tries: int) -> tuple[int, int]:
    """Mount /dev/fuse and return its descriptor and the device number.  Retries, because another keeper may briefly hold all low
    numbers.
    """
    keeps = not os.major(wanted) and os.minor(wanted) in MINORS
    minor = os.minor(wanted) if keeps else random.choice(MINORS)
    left = tries + 2
    while True:
        left -= 1
        with contextlib.ExitStack() as unless:
            fuse = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
            unless.callback(os.close, fuse)
            with contextlib.ExitStack() as taken:
                try:
                    free = taken.enter_context(anon_devices.next_is(minor))
                except OSError as e:
                    log.warning("the device number of the guest's files cannot be chosen: %s", e)
                    left = free = 0
                options_here = f"fd={fuse},rootmode=40000,user_id=0,group_id=0,allow_other{options}"
                libc.mount("homefs", mountpoint, "fuse.homefs", libc.MS_NOSUID | libc.MS_NODEV, options_here)
                device = libc.identity(mountpoint)[0]
            got = os.minor(device)
            if not left or got == minor or (got == free and got in MINORS and (not keeps or left <= 2)):
                unless.pop_all()
                return fuse, device
            libc.umount2(mountpoint, libc.MNT_DETACH)
        if left <= 2 and got == free:  # it is taken for good
            keeps, minor = False, random.choice(MINORS)
        time.sleep(random.uniform(0.005, 0.05))


def _initialise(device: int, connection: socket.socket) -> None:
    """Forward the INIT request and its reply."""
    buffer = p.lazy_buffer(p.MAX_MESSAGE)
    n = os.readv(device, [buffer])
    connection.settimeout(timeouts.MOUNTED())
    connection.sendall(buffer[:n])
    header = wire.recv_exact(connection, p.OUT_HEADER.size)
    length, error, _ = p.OUT_HEADER.unpack(header)
    if error or not p.OUT_HEADER.size < length <= 4096:
        raise OSError(-error or errno.EPROTO, "home refused this kernel's FUSE INIT request")
    os.write(device, header + wire.recv_exact(connection, length - p.OUT_HEADER.size))
    connection.settimeout(None)
