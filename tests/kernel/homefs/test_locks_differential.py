"""Processes of a guest lock each other out as they do at home: the same random calls give the same results on a host as on home's own disk.

The model is the kernel's own behaviour, seen by the same program at home.
"""

from __future__ import annotations

import pytest

from tests.support.kernel.homefs_host import Home, Host, home, host
from tests.support.waiting import first

__all__ = ["home", "host"]

PLAY = """
import random, socket
rnd = random.Random({seed})
names = ["one", "two"]
for n in names: open(n, "w").close()
common = [os.open(n, os.O_RDWR) for n in names]  # every player has these, as children of one process have

def player(s):
    fds = list(common)
    def record(fd, command, kind, start, length):
        answer = fcntl.fcntl(fd, command, struct.pack("hhqqi4x", kind, 0, start, length, 0))
        return "free" if struct.unpack("hhqqi4x", answer)[0] == fcntl.F_UNLCK else "taken"
    while line := s.recv(200):
        what, i, *args = eval(line)
        fd = fds[i % len(fds)]
        try:
            if what == "open": fds.append(os.open(names[i % 2], args[0])); answer = len(fds)
            elif what == "dup": fds.append(os.dup(fd)); answer = len(fds)
            elif what == "close": answer = fds.remove(fd) or os.close(fd) if len(fds) > 1 else "last"
            elif what == "flock": answer = fcntl.flock(fd, args[0] | fcntl.LOCK_NB)
            else: answer = record(fd, *args)
        except OSError as e: answer = errno.errorcode[e.errno]
        s.send(repr(answer).encode())
    os._exit(0)

players = []
for _ in range(3):
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if not os.fork():
        for p in (*players, ours): p.close()
        player(theirs)
    theirs.close()
    players.append(ours)
for fd in common: os.close(fd)
SETLK, GETLK, OFD_SETLK, OFD_GETLK = fcntl.F_SETLK, fcntl.F_GETLK, 37, 36
for turn in range({turns}):
    who, i = rnd.randrange(3), rnd.randrange(8)
    match rnd.choices(["open", "dup", "close", "flock", "record"], [2, 1, 2, 4, 12])[0]:
        case "open": call = ("open", i, rnd.choice([os.O_RDONLY, os.O_RDWR, os.O_RDWR, os.O_WRONLY]))
        case "flock": call = ("flock", i, rnd.choice([fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN]))
        case "record":
            command = rnd.choice([SETLK, SETLK, SETLK, OFD_SETLK, OFD_SETLK, GETLK, OFD_GETLK])
            kind = rnd.choice([fcntl.F_RDLCK, fcntl.F_WRLCK] + [fcntl.F_UNLCK] * (command in (SETLK, OFD_SETLK)))
            call = ("record", i, command, kind, rnd.randrange(6), rnd.randrange(5))
        case what: call = (what, i)
    players[who].send(repr(call).encode())
    say((turn, who, call, players[who].recv(200).decode()))
for p in players: p.close()
for p in players: os.wait()
"""


@pytest.mark.parametrize("seed", first(1, range(4)))
def test_random_calls(home: Home, host: Host, seed: int) -> None:
    code = PLAY.format(seed=seed, turns=600)
    expected = home.run(code).splitlines()
    came = host.run(code).splitlines()
    assert len(expected) == 600
    first = next((i for i, (a, b) in enumerate(zip(expected, came, strict=True)) if a != b), None)
    assert first is None, "\n".join([*expected[max(0, first - 40) : first + 1], f"on the host: {came[first]}"])
    assert sum("EAGAIN" in line for line in expected) > 50


_LATE_RELEASE = """
import threading
from mig.homefs.locks import table
table.CLOSING_S = 60
table.LockTable.release = lambda *args, inner=table.LockTable.release: threading.Timer(0.3, inner, args).start()
"""


def test_the_lock_of_a_closed_file_is_not_reported() -> None:
    """The host's kernel sends the RELEASE in the background, so a later request can overtake it."""
    late = Home(change=_LATE_RELEASE)
    try:
        late.host().run("""
            fds, lock = [os.open("f", os.O_RDWR | os.O_CREAT) for _ in "ab"], struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)
            fcntl.fcntl(fds[0], fcntl.F_OFD_SETLK, lock)
            os.close(fds[0])
            assert fcntl.fcntl(fds[1], fcntl.F_GETLK, lock)[0] == fcntl.F_UNLCK
        """)
    finally:
        late.end()
