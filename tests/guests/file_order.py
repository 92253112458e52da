"""``file_order.py DIRECTORY SEED TURNS``: three processes act at random on one directory and check each result against a model.

All three derive the same plan from the seed.  One acts at a time, and then tells the next by a pipe, a signal, a socket or a flag file.
Each turn ends with a write to the actor's own log, which a host may acknowledge early, and begins with a look at the previous actor's.
The first process prints the PIDs of the others, so that they can be moved, and all begin when ``DIRECTORY/go`` exists.  Each prints the
results that were wrong; the first ends with ``statuses`` and the others' exit statuses.
"""

import errno
import itertools
import os
import random
import signal
import socket
import sys
import time

ACTORS = range(3)
CHANNELS = ("pipe", "socket", "flag")
FROM_HOME = (*CHANNELS, "signal", "signal")
"""A guest cannot signal a process outside its cell."""
DIRECTORIES = ("d", "e")
FILES = ("a", "b.h", "c.h", "d/a", "d/b.h", "e/b.h")
HELD_SIZE = 10000


class Model:
    """The directory as plain data.  Each method returns what the method of :class:`Real` with its name must return."""

    def __init__(self):
        self.files, self.directories, self.held, self.logs = {}, {""}, bytearray(HELD_SIZE), [0 for _ in ACTORS]

    def _in_directory(self, name):
        if os.path.dirname(name) not in self.directories:
            raise OSError(errno.ENOENT, name)
        return name

    def _file(self, name):
        if name not in self.files:
            raise OSError(errno.ENOENT, name)
        return self.files[name]

    def read(self, name):
        return bytes(self._file(name))

    reread = read

    def size(self, name):
        return len(self._file(name))

    def listing(self, directory):
        self._in_directory(os.path.join(directory, "any"))
        return sorted(os.path.basename(n) for n in {*self.files, *self.directories} if n and os.path.dirname(n) == directory)

    def write(self, name, data):
        self.files.setdefault(self._in_directory(name), bytearray())[:] = data

    def append(self, name, data):
        self._file(name).extend(data)

    def overwrite(self, name, data):
        self._file(name)[: len(data)] = data

    def create(self, name):
        if name in self.files:
            raise OSError(errno.EEXIST, name)
        self.write(name, b"")

    def copy(self, source, target):
        data = self.read(source)
        self.files[self._in_directory(target)] = bytearray(data)

    def remove(self, name):
        self._file(name)
        del self.files[name]

    def rename(self, old, new):
        self.files[self._in_directory(new)] = self._file(old)
        del self.files[old]

    def make_directory(self, name):
        if name in self.directories:
            raise OSError(errno.EEXIST, name)
        self.directories.add(name)

    def rename_directory(self, old, new):
        self._in_directory(old + "/")
        if new in self.directories and self.listing(new):
            raise OSError(errno.ENOTEMPTY, new)
        self.directories = self.directories - {old} | {new}
        self.files = {new + n[len(old) :] if os.path.dirname(n) == old else n: data for n, data in self.files.items()}

    def write_held(self, offset, data):
        self.held[offset : offset + len(data)] = data

    def read_held(self):
        return bytes(self.held)

    def log(self, actor):
        self.logs[actor] += 2

    def log_size(self, actor):
        return self.logs[actor]


class Real:
    """The same actions on the working directory.  All actors keep the file ``../held`` open."""

    size, remove, rename, rename_directory, make_directory = map(staticmethod, (os.path.getsize, os.unlink, os.rename, os.rename, os.mkdir))

    def __init__(self, me):
        self.held, self.own_log = os.open("../held", os.O_RDWR), os.open(f"../log{me}", os.O_WRONLY | os.O_APPEND)

    def read(self, name):
        with open(name, "rb") as f:
            return f.read()

    def reread(self, name):
        """Read often enough, and late enough after the last change, for a host to cache the open."""
        first = self.read(name)
        time.sleep(0.025)
        return first if all(self.read(name) == first for _ in range(3)) else b"differs"

    def listing(self, directory):
        return sorted(os.listdir(directory or "."))

    def _put(self, name, flags, data):
        with open(os.open(name, os.O_WRONLY | flags, 0o644), "wb") as f:
            f.write(data)

    def write(self, name, data):
        self._put(name, os.O_CREAT | os.O_TRUNC, data)

    def append(self, name, data):
        self._put(name, os.O_APPEND, data)

    def overwrite(self, name, data):
        self._put(name, 0, data)

    def create(self, name):
        self._put(name, os.O_CREAT | os.O_EXCL, b"")

    def copy(self, source, target):
        with open(source, "rb") as f, open("copy", "wb") as to:
            while os.copy_file_range(f.fileno(), to.fileno(), 1 << 20):
                pass
        try:
            os.rename("copy", target)
        except OSError:
            os.unlink("copy")
            raise

    def write_held(self, offset, data):
        assert os.pwrite(self.held, data, offset) == len(data)

    def read_held(self):
        return os.pread(self.held, 2 * HELD_SIZE, 0)

    def log(self, actor):
        for _ in range(2):  # if the first waits for home, it renews the delegation
            os.write(self.own_log, b"!")

    def log_size(self, actor):
        return os.path.getsize(f"../log{actor}")


def actions(chance):
    """Yield the actions of one turn."""
    for _ in range(chance.randrange(1, 6)):
        (a, b), (d, e), data = chance.sample(FILES, 2), chance.sample(DIRECTORIES, 2), chance.randbytes(chance.choice((5, 5, 5000)))
        yield chance.choice([
            *[("read", a)] * 4, *[("size", a)] * 3, ("listing", ""), ("listing", d), ("write", a, data), ("write", a, data),
            ("reread", a), ("reread", b),
            ("append", a, data), ("overwrite", a, data), ("create", a), ("copy", a, b), ("remove", a), ("rename", a, b),
            ("make_directory", d), ("rename_directory", d, e), ("write_held", chance.randrange(5000), data), ("read_held",),
        ])  # fmt: skip


def outcome(world, name, *arguments):
    try:
        return getattr(world, name)(*arguments)
    except OSError as e:
        return errno.errorcode[e.errno]


def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.001)


def publish(path, number):
    with open(path + ".new", "w") as f:
        f.write(str(number))
    os.rename(path + ".new", path)


def published(path):
    wait_for(path)
    with open(path) as f:
        return int(f.read())


class Channels:
    """The ways by which the actor ``me`` tells the others that it is their turn."""

    def __init__(self, me, pipes):
        self.me, self.pipes = me, pipes
        self.listener = socket.create_server(("127.0.0.1", 0))
        # Home refuses clients until it learns of a guest's first use of the network (docs/limits.md).  The guest's own waits for that.
        with socket.create_connection(self.listener.getsockname()):
            self.listener.accept()[0].close()
        publish(f"../port{me}", self.listener.getsockname()[1])
        self.ports, self.pids = ([published(f"../{what}{actor}") for actor in ACTORS] for what in ("port", "pid"))

    def tell(self, actor, channel, turn):
        if channel == "pipe":
            os.write(self.pipes[self.me, actor][1], b"!")
        elif channel == "signal":
            os.kill(self.pids[actor], signal.SIGUSR1)
        elif channel == "socket":
            socket.create_connection(("127.0.0.1", self.ports[actor])).close()
        else:
            os.mkdir(f"../flag{turn}")

    def hear(self, actor, channel, turn):
        if channel == "pipe":
            assert os.read(self.pipes[actor, self.me][0], 1)
        elif channel == "signal":
            signal.sigwait([signal.SIGUSR1])
        elif channel == "socket":
            self.listener.accept()[0].close()
        else:
            wait_for(f"../flag{turn}")


def act(me, pipes, seed, turns):
    for (source, target), (r, w) in pipes.items():
        for fd in [r] * (target != me) + [w] * (source != me):
            os.close(fd)
    publish(f"../pid{me}", os.getpid())
    wait_for("../go")
    chance, model, real, channels, last = random.Random(seed), Model(), Real(me), Channels(me, pipes), 0
    for turn in range(turns):
        actor, channel = chance.choice([a for a in ACTORS if a != last]), chance.choice(CHANNELS if last else FROM_HOME)
        if me == last:
            channels.tell(actor, channel, turn)
        elif me == actor:
            channels.hear(last, channel, turn)
        for action in [("log_size", last), *actions(chance), ("log", actor)]:
            expected = outcome(model, *action)
            if me == actor and (got := outcome(real, *action)) != expected:
                os.write(1, f"turn {turn} of {me}, {channel} from {last}: {action!r:.60} gave {got!r:.60}, not {expected!r:.60}\n".encode())
        last = actor
    os.mkdir(f"../done{me}")
    wait_for("../end")


def main(top, seed, turns):
    os.makedirs(f"{top}/files")
    os.chdir(f"{top}/files")
    with open("../held", "wb") as f:
        f.write(bytes(HELD_SIZE))
    for actor in ACTORS:
        os.mknod(f"../log{actor}", 0o644)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    pipes, children = {pair: os.pipe() for pair in itertools.permutations(ACTORS, 2)}, []
    for me in ACTORS[1:]:
        if not (pid := os.fork()):
            act(me, pipes, seed, turns)
            return
        children.append(pid)
    for me in ACTORS[1:]:
        wait_for(f"../pid{me}")
    print(*children, flush=True)
    act(0, pipes, seed, turns)
    print("statuses", *(os.waitpid(pid, 0)[1] for pid in children))


main(sys.argv[1], *map(int, sys.argv[2:]))
