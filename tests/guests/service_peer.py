"""Both ends of the tests of a service address.

``serve NAME ADDRESS``: HTTP on port 8000, UDP on 8001. ``GET /film`` is an endless stream of frames; any other line is echoed.
``ask ADDRESS``: a client that evaluates each line of its input as a call of one of its methods, and prints the result as JSON.
"""

import hashlib
import json
import select
import socket
import sys
import threading
import time


def frame(n):
    return hashlib.sha256(b"%d" % n).digest() * 128


def serve(name, address):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = socket.create_server(("", 8000), family=family, backlog=512)
    udp = socket.socket(family, socket.SOCK_DGRAM)
    udp.bind((address, 8001))
    clients, films, due = [], {}, 0.0
    while True:
        for s in select.select([listener, udp, *clients], [], [], 0.02 if films else None)[0]:
            try:
                if s is listener:
                    client, peer = s.accept()
                    clients.append(client)
                    client.sendall(f"HTTP/1.0 200 {name} {peer[0]}\r\n\r\n".encode())
                elif s is udp:
                    data, peer = s.recvfrom(1 << 16)
                    s.sendto(f"{name} {len(data)}".encode(), peer)
                elif (data := s.recv(100)).startswith(b"GET /film"):
                    films[s] = 0
                elif data:
                    s.sendall(data)
                else:
                    raise ConnectionError
            except ConnectionError:
                if s in clients:
                    clients.remove(s)
                    films.pop(s, None)
                    s.close()
        if time.time() > due:
            due = time.time() + 0.04
            for s in select.select([], films, [], 0)[1]:
                try:
                    s.sendall(frame(films[s]))
                    films[s] += 1
                except ConnectionError:
                    del films[s]


class Viewer(threading.Thread):
    def __init__(self, node, sock):
        super().__init__(daemon=True)
        self.node, self.sock, self.frames, self.gap, self.outcome = node, sock, 0, 0.0, "plays"
        sock.sendall(b"GET /film HTTP/1.0\r\n\r\n")
        self.start()

    def run(self):
        last = time.monotonic()
        try:
            while self.sock.recv(len(frame(0)), socket.MSG_WAITALL) == frame(self.frames):
                now = time.monotonic()
                self.frames, self.gap, last = self.frames + 1, max(self.gap, now - last), now
            self.outcome = "damaged"
        except ConnectionResetError:
            self.outcome = "reset"


class Client:
    def __init__(self, address):
        self.address, self.held, self.viewers = address, [], []

    def connect(self):
        s = socket.create_connection((self.address, 8000))
        _, _, node, seen = s.recv(200).decode().split()
        assert seen == s.getsockname()[0], "the server sees another address than the client's"
        return node, s

    def count(self, n):
        """Return the node of each of ``n`` short connections."""
        found = []
        for _ in range(n):
            try:
                node, s = self.connect()
                s.close()
            except ConnectionError:
                node = "refused"
            found.append(node)
        return found

    def hold(self, n):
        self.held += [self.connect() for _ in range(n)]
        return [node for node, _ in self.held]

    def echo(self):
        """Return the node of each held connection that answers, and "reset" for each other one."""
        found = []
        for node, s in self.held:
            try:
                s.sendall(b"hello")
                found.append(node if s.recv(5, socket.MSG_WAITALL) == b"hello" else "damaged")
            except ConnectionError:
                found.append("reset")
        return found

    def datagrams(self, n, size):
        """Return, for each of ``n`` sockets, the nodes that answer its three datagrams."""
        found = []
        for _ in range(n):
            with socket.socket(socket.AF_INET6 if ":" in self.address else socket.AF_INET, socket.SOCK_DGRAM) as s:
                s.connect((self.address, 8001))
                answers = [(s.send(bytes(size)), s.recv(100).decode().split())[1] for _ in range(3)]
            assert all(int(length) == size for _, length in answers)
            found.append(sorted({node for node, _ in answers}))
        return found

    def watch(self, n):
        self.viewers += [Viewer(*self.connect()) for _ in range(n)]
        return self.films()

    def films(self):
        return [{"node": v.node, "frames": v.frames, "gap": v.gap, "outcome": v.outcome} for v in self.viewers]


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(*sys.argv[2:])
    client = Client(sys.argv[2])
    for line in sys.stdin:
        method, *args = line.split()
        print("result", json.dumps(getattr(client, method)(*map(int, args))), flush=True)
