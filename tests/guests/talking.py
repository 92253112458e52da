"""A job that talks to itself by TCP and UDP, and fails if a byte is lost, repeated, or from after the checkpoint that it resumed from.

``talking.py DIRECTORY ROUNDS PAUSE``: runs until there is a file DIRECTORY.end.  It always has unread data, and makes a new connection to
its own listener in each round.  While DIRECTORY.peer names a port, it also has a connection to that.
"""

from __future__ import annotations

import os
import select
import socket
import sys
import time
from collections import deque
from pathlib import Path

LAG = 8
"""Rounds for which data stays unread."""


def pair(listener: socket.socket, host: str) -> tuple[socket.socket, socket.socket]:
    """Both ends of a new connection."""
    return socket.create_connection((host, listener.getsockname()[1])), listener.accept()[0]


def main() -> None:
    directory, pause = sys.argv[1], float(sys.argv[3])
    os.chdir(directory)
    listener = socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    channels = [pair(listener, host) for host in ("127.0.0.1", "::1", socket.gethostbyname(socket.gethostname()))]
    channels += [(b, a) for a, b in channels]
    mailbox = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    mailbox.bind(("::", 0))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        while not select.select([mailbox], [], [], 0)[0]:  # one that is on its way at a checkpoint may be lost
            sender.sendto(b"unread", ("127.0.0.1", mailbox.getsockname()[1]))
            select.select([mailbox], [], [], 5)
    Path("port").write_text(str(listener.getsockname()[1]))
    sent: deque[list[bytes]] = deque()
    outside, n = None, 0
    while not os.path.exists(f"{directory}.end"):
        sent.append([os.urandom(1000) for _ in channels])
        for (writer, _), data in zip(channels, sent[-1], strict=True):
            writer.sendall(data)
        if len(sent) > LAG:
            assert [reader.recv(1000, socket.MSG_WAITALL) for _, reader in channels] == sent.popleft()
        a, b = pair(listener, "127.0.0.1")
        with a, b:
            a.sendall(b"new")
            assert b.recv(3, socket.MSG_WAITALL) == b"new"
        if outside is None and os.path.exists(f"{directory}.peer"):
            outside = socket.create_connection(("127.0.0.1", int(Path(f"{directory}.peer").read_text())))
        with open("log", "a") as f:
            f.write(f"{(n := n + 1)}\n")
        time.sleep(pause)
    for due in sent:
        assert [reader.recv(1000, socket.MSG_WAITALL) for _, reader in channels] == due
    for host in ("127.0.0.1", "::1"):
        pair(listener, host)
    Path("result").write_bytes(mailbox.recv(99, socket.MSG_DONTWAIT))


if __name__ == "__main__":
    main()
