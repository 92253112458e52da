"""A home and its hosts for the tests of home's files: each a process in a mount namespace of its own, where snippets of Python can run."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from mig import wire
from mig.homefs.guest import Guest
from tests.support.kernel.forked import Python
from tests.support.waiting import PATIENCE

REPO = str(Path(__file__).parents[3])

ENTER = """
import ctypes, errno, fcntl, mmap, os, stat, struct, subprocess, sys, time
sys.path.insert(0, {repo!r})
{imports}
ns = os.open("/proc/{pid}/ns/mnt", os.O_RDONLY)
assert ctypes.CDLL(None).setns(ns, 0) == 0
os.close(ns)
D = {here!r}
def say(x): print(x, flush=True)
def fails(call, *args, **kw):
    try: call(*args, **kw)
    except OSError as e: return errno.errorcode[e.errno]
    raise AssertionError("no error")
os.chdir(D)
"""
HOME = """
import contextlib, glob, os, resource, sys
from mig.kernel import libc
libc.unshare(libc.CLONE_NEWNS)
libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
for other in glob.glob("/run/moslab/*") + glob.glob("/run/netns/*"):  # its end would be an unmount here, which empties the hosts' caches
    with contextlib.suppress(OSError): libc.umount2(other, libc.MNT_DETACH)
libc.mount("tmpfs", sys.argv[1] + "/small", "tmpfs", 0, "size=1m")
if nofile := int(sys.argv[2]):
    resource.setrlimit(resource.RLIMIT_NOFILE, (nofile, nofile))
sys.argv[1:3] = "--bare", "--listen", "127.0.0.1"
from mig.agent import fileserver
from mig.homefs import protocol
{change}
fileserver.main()
"""
BEFORE_LINUX_6_2 = "protocol.HAS_EXPIRE_ONLY = 0"
"""A change with which the server takes its hosts' kernels for older."""
LOGS_WARNINGS = """
from mig.homefs.coherence.mappings import NullListener
NullListener.warn = lambda self, text, unreliable: print(text, file=sys.stderr, flush=True)
"""
"""A change with which the server writes its warnings to its log."""
SLOW_ENTRIES = """
import queue, threading, time
from mig.homefs.coherence.invalidate import Invalidator
class Slow(queue.SimpleQueue):
    sendall = queue.SimpleQueue.put
    def run(self, sock):
        while batch := self.get():
            time.sleep({seconds} * (batch[4] == protocol.NOTIFY_INVAL_ENTRY))
            sock.sendall(batch)
def connected(self, sock, inner=Invalidator.connected):
    threading.Thread(target=(slow := Slow()).run, args=(sock,), daemon=True).start()
    inner(self, slow)
Invalidator.connected = connected
"""
"""A change with which invalidations of entries reach the host late, as they do if its pump is preempted."""
HOST = """
import os, sys
from mig.homefs.client import mount
from mig.kernel import libc
port, token, mount_id, where = int(sys.argv[1]), *map(bytes.fromhex, sys.argv[2:4]), sys.argv[4]
libc.unshare(libc.CLONE_NEWNS)
libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
m = mount.FuseMount(where, *mount.connect("127.0.0.1", port, token, mount_id=mount_id), checked=sys.argv[5] == "checked")
print(*m.pids, flush=True)
sys.stdin.read()
m.close()
"""


class Snippet(subprocess.Popen[str]):
    """A running snippet, spoken to line by line."""

    def line(self) -> str:
        assert self.stdout is not None
        return self.stdout.readline().strip()

    def go_on(self) -> None:
        assert self.stdin is not None
        self.stdin.write("\n")
        self.stdin.flush()

    def end(self) -> None:
        """Let it end, and check that it did well."""
        _, err = self.communicate("\n")
        assert self.returncode == 0, err


class Place:
    """A process with a mount namespace, in which the test's directory is seen at ``here``."""

    def __init__(self, pid: int, here: str) -> None:
        self.pid, self.here = pid, here

    def start(self, code: str, **kw: Any) -> Snippet:
        imports = "from mig.kernel import libc" if "libc." in code or "eval(" in code else ""  # it doubles the time of a start
        if "copy_file_range" in code or "eval(" in code:
            imports += "\nfrom mig.kernel import portable; os.copy_file_range = portable.copy_file_range"
        source = ENTER.format(repo=REPO, imports=imports, pid=self.pid, here=self.here) + textwrap.dedent(code)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return Snippet([sys.executable, "-c", source], text=True, **{**pipes, **kw})

    def run(self, code: str) -> str:
        """The snippet's output; an assertion in it fails the test."""
        s = self.start(code)
        try:
            out, err = s.communicate()
        finally:
            if s.returncode is None:
                s.kill()
                s.wait()
        assert s.returncode == 0, err
        return out.strip()


class Host(Place):
    """A host with home's files mounted."""

    def __init__(self, home: Home, mount_id: str, *, checked: bool = True, code: str = HOST) -> None:
        self.mount_id = mount_id
        self.root = tempfile.mkdtemp(prefix="mig-homefs-host-")
        self.proc = Python(code, str(home.port), home.token.hex(), mount_id, self.root, "checked" if checked else "", pipes=True)
        self.pumps = [int(p) for p in self.proc.stdout.readline().split()]
        super().__init__(self.proc.pid, self.root + home.here)

    def end(self) -> None:
        self.proc.stdin.close()
        self.proc.wait(PATIENCE)
        self.proc.stdout.close()
        os.rmdir(self.root)


class Home(Place):
    """The file server of a guest at home, and its control connection."""

    def __init__(self, nofile: int = 0, here: str = "", *, asks: bool = False, more: Sequence[str] = (), change: str = "") -> None:
        """``nofile``: the server's RLIMIT_NOFILE, where it matters.  ``here``: the directory of another home, of which this is one more
        guest.  ``asks``: the server has ``questions``, which somebody must answer.  ``more``: arguments
        of the server.  ``change``: code that it runs first."""
        self.token = os.urandom(32)
        self._borrowed = bool(here)
        if not here:
            here = tempfile.mkdtemp(prefix="mig-homefs-home-")
            os.chmod(here, 0o755)
        os.makedirs(here + "/small", exist_ok=True)
        self.control, theirs = socket.socketpair()
        self.control.settimeout(PATIENCE)
        r, w = os.pipe()
        os.write(w, self.token)
        os.close(w)
        self.questions, its = socket.socketpair()
        self.questions.settimeout(PATIENCE)
        fds = {"--token-fd": r, "--control-fd": theirs.fileno()} | ({"--ask-fd": its.fileno()} if asks else {})
        args = [here, str(nofile), *(str(x) for kv in fds.items() for x in kv), *more]
        self.log = Path(f"{here}/log{'-2' if self._borrowed else ''}")
        with self.log.open("wb") as log:
            self.proc = Python(HOME.format(change=change), *args, pass_fds=list(fds.values()), stderr=log.fileno())
        os.close(r)
        theirs.close()
        its.close()
        self.port = wire.recv(self.control)["port"]
        self.ask("guest", guest=Guest(privileged=True).to_map())
        self.hosts: list[Host] = []
        super().__init__(self.proc.pid, here)

    def host(self, *, checked: bool = True) -> Host:
        """One more host that mounts our files; ``checked``: as in :class:`mig.homefs.client.mount.FuseMount`."""
        self.hosts.append(Host(self, os.urandom(16).hex(), checked=checked))
        return self.hosts[-1]

    def ask(self, op: str, **args: Any) -> wire.Map:
        wire.send(self.control, op=op, **args)
        return wire.recv(self.control)

    def end(self) -> None:
        for h in self.hosts:
            h.end()
        if self.proc.poll() is None:
            assert self.ask("quit") == {"op": "bye"}
            assert self.proc.wait(PATIENCE) == 0
        self.control.close()
        self.questions.close()
        print(self.log.read_text(), file=sys.stderr)
        if not self._borrowed:
            shutil.rmtree(self.here)


@contextlib.contextmanager
def served(change: str = "", here: str = "") -> Iterator[Home]:
    """A home; see :class:`Home`."""
    h = Home(change=change, here=here)
    try:
        yield h
    finally:
        h.end()


@pytest.fixture
def home() -> Iterator[Home]:
    with served() as h:
        yield h


@pytest.fixture
def host(home: Home) -> Host:
    return home.host()


def stop(snippet: Snippet) -> None:
    """End a snippet that hangs on purpose."""
    snippet.send_signal(signal.SIGKILL)
    snippet.communicate()
