"""A disk that loses power: what was not flushed is there or not, block by block, as chance has it.

It is a file in the memory of a process of its own, served through FUSE, under a loop device.  Home's kernel has a real file system on it,
and sends it writes and flushes like any other disk.
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from struct import Struct

from mig.kernel import libc
from tests.support.kernel.squashed import private_mounts

BLOCK = 4096
_IN, _OUT = Struct("=IIQQIIII"), Struct("=IiQ")
_READ_OR_WRITE, _ATTR, _TIMES = Struct("=QQI20x"), Struct("=QQQQQQIIIIIIIIII"), Struct("=QII")
_LOOKUP, _FORGET, _GETATTR, _OPEN, _READ, _WRITE, _RELEASE, _FSYNC, _FLUSH, _INIT = 1, 2, 3, 14, 15, 16, 18, 20, 25, 26
_BIG_WRITES, _MOST = 1 << 5, 1 << 17
_ENOSYS = 38


class _Server:
    """In a process of its own, until power is lost and nobody uses it any more."""

    def __init__(self, content: bytearray, fd: int, room: int) -> None:
        self._content, self._fd, self._room = content, fd, room
        self._since: dict[int, list[bytes]] = {}
        """By number: what each block was since the last flush."""

    def serve(self, control: socket.socket) -> None:
        buffer = bytearray(_MOST + 4096)
        control.setblocking(False)
        held: list[int] | None = None  # the flushes since the power failure
        while True:
            try:
                size = os.readv(self._fd, [buffer])
            except OSError:
                return  # it is unmounted
            try:
                seed, _, file = control.recv(1000).decode().partition(" ")
                for flush in held or ():
                    os.write(self._fd, _OUT.pack(_OUT.size, 0, flush))
                held = [] if file else None
                if file:
                    with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600, dir_fd=self._room), "wb") as f:
                        f.write(self._left(random.Random(int(seed))))
                control.setblocking(True)
                control.send(b"!")
                control.setblocking(False)
            except BlockingIOError:
                pass
            _, op, unique, node, *_ = _IN.unpack_from(buffer)
            if op == _FORGET:
                continue
            if op == _FSYNC and held is not None:
                held.append(unique)
                continue
            answer = self._answer(op, node, memoryview(buffer)[_IN.size : size])
            error, data = (answer, b"") if isinstance(answer, int) else (0, answer)
            os.writev(self._fd, [_OUT.pack(_OUT.size + len(data), -error, unique), data])

    def _answer(self, op: int, node: int, body: memoryview) -> bytes | int:
        if op == _INIT:
            return Struct("=IIIIHHIIHHI28x").pack(7, 31, _MOST, _BIG_WRITES, 16, 12, _MOST, 1, 0, 0, 0)
        if op == _LOOKUP:
            return Struct("=QQQQII").pack(2, 0, 1 << 30, 1 << 30, 0, 0) + self._attributes(2)
        if op == _GETATTR:
            return _TIMES.pack(1 << 30, 0, 0) + self._attributes(node)
        if op == _OPEN:
            return _TIMES.pack(0, 0, 0)
        if op == _READ:
            _, at, size = _READ_OR_WRITE.unpack_from(body)
            return bytes(self._content[at : at + size])
        if op == _WRITE:
            _, at, size = _READ_OR_WRITE.unpack_from(body)
            self._write(at, body[_READ_OR_WRITE.size : _READ_OR_WRITE.size + size])
            return Struct("=II").pack(size, 0)
        if op == _FSYNC:
            self._since = {}
        return b"" if op in (_FSYNC, _RELEASE, _FLUSH) else _ENOSYS

    def _attributes(self, node: int) -> bytes:
        mode, size = (0o40755, 0) if node == 1 else (0o100600, len(self._content))
        return _ATTR.pack(node, size, size >> 9, 0, 0, 0, 0, 0, 0, mode, 1, 0, 0, 0, BLOCK, 0)

    def _write(self, at: int, data: memoryview) -> None:
        for n in range(at // BLOCK, (at + len(data) - 1) // BLOCK + 1):
            self._since.setdefault(n, []).append(bytes(self._content[n * BLOCK : (n + 1) * BLOCK]))
        self._content[at : at + len(data)] = data

    def _left(self, chance: random.Random) -> bytes:
        left = bytearray(self._content)
        for n, was in sorted(self._since.items()):
            left[n * BLOCK : (n + 1) * BLOCK] = chance.choice([*was, left[n * BLOCK : (n + 1) * BLOCK]])
        return left


class WeakDisk:
    """``image``: a file with a file system, which stays as it is; it is mounted at ``where``.  ``own``: a directory for its use, in another
    in which something is mounted.

    Needs a mount namespace of its own, with which all of it ends.
    """

    def __init__(self, image: str, where: str, own: str) -> None:
        self._where, self._own, self._room = where, own, os.path.dirname(own)
        fd = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
        libc.mount("disk", own, "fuse", 0, f"fd={fd},rootmode=40000,user_id=0,group_id=0")
        self._control, its = socket.socketpair()
        self.pid = os.fork()
        if not self.pid:
            try:
                server = _Server(bytearray(Path(image).read_bytes()), fd, os.open(self._room, os.O_RDONLY))
                # with a file system on its disk in its namespace, the end of this process would wait for itself
                libc.unshare(libc.CLONE_NEWNS)
                libc.umount2(self._room, libc.MNT_DETACH)
                its.send(b"!")
                server.serve(its)
            finally:
                os._exit(0)
        os.close(fd)
        its.close()
        assert self._control.recv(1), "it has ended"
        mount(f"{own}/disk", where)

    def lose_power(self, seed: int, left: str) -> None:
        """The file ``left``, beside ``own``, becomes an image of what is there when power is back; what is written from now on is for
        nothing, and no flush returns before :meth:`release_flushes`."""
        self._order(f"{seed} {left}", "wake")

    def release_flushes(self) -> None:
        self._order("release", "wake-again")

    def _order(self, text: str, name: str) -> None:
        """``name``: one that was not looked up yet, so that the server gets a request."""
        self._control.send(text.encode())
        os.stat(f"{self._own}/{name}")
        assert self._control.recv(1)

    def close(self) -> None:
        """Nobody uses it any more."""
        subprocess.run(["umount", self._where], check=True)
        subprocess.run(["umount", self._own], check=True)
        os.waitpid(self.pid, 0)
        self._control.close()


@contextlib.contextmanager
def own_ext4(image: Path, where: Path) -> Iterator[None]:
    """A new ext4 at ``where``, for this thread and its children.  Nobody else uses it, so it reuses a free inode number at once."""
    where.mkdir()
    image.touch()
    os.truncate(image, 16 << 20)
    subprocess.run(["mkfs.ext4", "-q", "-b", "4096", image], check=True)
    with private_mounts():
        mount(str(image), str(where))
        try:
            yield
        finally:
            subprocess.run(["umount", "--lazy", where], check=True)


def mount(image: str, where: str) -> None:
    subprocess.run(["mount", "-o", "loop", image, where], check=True)
