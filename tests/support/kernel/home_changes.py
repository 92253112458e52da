"""Ways in which home makes or changes ``it.h`` in a directory, each with what a read of it then returns."""

from __future__ import annotations

import os
from pathlib import Path

SLOW_INVALIDATIONS = """
from mig.homefs.coherence import event_thread
event_thread.BETWEEN_S = 3600
"""
"""A change with which the server reads inotify only for a request or the barrier, so that a missing order is sure to show."""
GATE = """
import fcntl, queue, threading
from mig.homefs.coherence.invalidate import Invalidator
class Gated(queue.SimpleQueue):
    sendall = queue.SimpleQueue.put
    def run(self, sock):
        while batch := self.get():
            queued = [batch]
            with open({gate!r}, "w") as gate:
                fcntl.flock(gate, fcntl.LOCK_EX)
                queued += [self.get() for _ in range(self.qsize())]
            sock.sendall(b"".join(queued))
def connected(self, sock, inner=Invalidator.connected):
    threading.Thread(target=(gated := Gated()).run, args=(sock,), daemon=True).start()
    inner(self, gated)
Invalidator.connected = connected
"""
"""A change with which the connection for invalidations stalls while the file ``gate`` is locked, as one does after packet loss."""


def put(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    for made in (path, path.parent):
        os.chown(made, 1000, 1000)


def replace_directory(d: Path) -> None:
    d.rename(d.with_suffix(".old"))
    put(d / "it.h", "new")


def replace_file(d: Path) -> None:
    put(d / "other", "new")
    (d / "other").rename(d / "it.h")


def write_by_another_name(d: Path) -> None:
    os.link(d / "it.h", d.parent / f"{d.name}.link")
    (d.parent / f"{d.name}.link").write_text("new")


def write_nonblocking(d: Path) -> None:
    with open(os.open(d / "it.h", os.O_WRONLY | os.O_NONBLOCK), "w") as f:
        f.write("new")


APPEARS = {
    "create": (lambda d: put(d / "it.h", "new"), "new"),
    "rename": (replace_file, "new"),
    "symlink": (lambda d: (d / "it.h").symlink_to("there"), "old"),
    "link": (lambda d: os.link(d / "there", d / "it.h"), "old"),
    "mkdir": (lambda d: (d / "it.h").mkdir(), "EISDIR"),
    "directory": (replace_directory, "new"),
    "forbid": (lambda d: d.chmod(0), "EACCES"),
}
CHANGES = {
    "write": (lambda d: put(d / "it.h", "new"), "new"),
    "nonblocking": (write_nonblocking, "new"),
    "truncate": (lambda d: os.truncate(d / "it.h", 1), "o"),
    "link": (write_by_another_name, "new"),
    "rename": (replace_file, "new"),
    "remove": (lambda d: (d / "it.h").unlink(), "ENOENT"),
    "directory": (replace_directory, "new"),
    "chmod": (lambda d: (d / "it.h").chmod(0), "EACCES"),
    "forbid": (lambda d: d.chmod(0), "EACCES"),
}
