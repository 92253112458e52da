"""A home whose hosts mount through the relay, as real ones do, and may therefore cache replies.  The test acts as the agent's relay."""

from __future__ import annotations

import json
import os
import socket
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from mig.homefs import protocol as p
from mig.homefs.guest import Guest
from tests.support.kernel.homefs_host import HOST, Host
from tests.support.kernel.request_counts import CountingHome
from tests.support.waiting import PATIENCE

AS_USER = "os.setgroups([]); os.setgid(1000); os.setuid(1000)"
_TRUST = "from pathlib import Path; from mig import paths; paths.TRUST = Path({!r})\n"
_SERVER = """
import socket, sys
from mig.trust import links, relay_control, store
links.known().write([(1, "n1", store.make_identity())])
relay = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
relay.connect({barrier!r})
sys.argv.remove("--bare")
sys.argv += ["--barrier-fd", str(relay.detach())] * {has_barrier}
"""
_SERVANT = f"""
    import json
    {AS_USER}
    def read(name):
        try:
            with open(name) as f: return f.read()
        except OSError as e: return errno.errorcode[e.errno]
    while (line := sys.stdin.readline()) != "\\n": say(json.dumps(eval(line, globals())))
"""
_LOCAL_COPIES = """
from mig.kernel import mount_api
mount.relay_control.use_local_copies([mount_api.clone_read_only(os.open(path, os.O_PATH)) for path in ("/usr", {!r})])
"""
_DIAL = "mount_id=mount_id, dial=lambda a, p: __import__('mig.trust.links').trust.links.dial(1, a, p, lasting=True)"


class RelayedHost(Host):
    """A host that leaves permission checks to home, as for a guest of one user."""

    def __init__(self, home: RelayedHome) -> None:
        code = home.trust + HOST.replace("mount_id=mount_id", _DIAL)
        if home.writes_behind:
            code = code.replace("print(", "mount.relay_control.start_write_behind(); print(")
        if home.hosts_opt.exists():
            code = code.replace("print(", _LOCAL_COPIES.format(str(home.hosts_opt)) + "print(")
        super().__init__(home, os.urandom(16).hex(), checked=False, code=code)


class RelayedHome(CountingHome):
    """The file server of a guest of user 1000, who owns the test's directory.  ``scratch`` gets the keys and the barrier's socket."""

    def __init__(self, scratch: Path, change: str = "", *, has_barrier: bool = True, writes_behind: bool = False) -> None:
        self.writes_behind = writes_behind
        self.hosts_opt = scratch / "opt"
        """If this directory exists, it is the hosts' own /opt."""
        self.trust = _TRUST.format(str(scratch / "trust"))
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(barrier := f"\0mig-test-{os.urandom(8).hex()}")
            listener.listen()
            super().__init__(self.trust + _SERVER.format(barrier=barrier, has_barrier=has_barrier) + change)
            self._barrier = listener.accept()[0]
        self._barrier.settimeout(PATIENCE)
        self.ask("guest", guest=Guest(1000, 1000, frozenset({1000}), frozenset({1000})).to_map())
        os.chown(self.here, 1000, 1000)

    def host(self, *, checked: bool = False) -> Host:
        self.hosts.append(RelayedHost(self))
        return self.hosts[-1]

    def pass_barrier(self) -> None:
        """Wait as the guest's input would."""
        self._barrier.sendall(ticket := p.U64.pack(1))
        assert self._barrier.recv(len(ticket)) == ticket

    def end(self) -> None:
        super().end()
        self._barrier.close()


class RelayedGuest:
    """A process on a host that evaluates expressions.  Each passes the input barrier first; the results bypass the output barrier."""

    def __init__(self, home: RelayedHome) -> None:
        self.home, self.host = home, home.host()
        self._process = self.host.start(_SERVANT)
        self.here = Path(f"/proc/{home.pid}/root{home.here}")

    @classmethod
    @contextmanager
    def served(cls, scratch: Path, change: str = "", **options: bool) -> Iterator[Self]:
        """Yield a guest with a home of its own; the arguments are those of :class:`RelayedHome`."""
        home = RelayedHome(scratch, change, **options)
        try:
            guest = cls(home)
            try:
                yield guest
            finally:
                guest.end()
        finally:
            home.end()

    def ask(self, expression: str, *, barrier: bool = True) -> Any:
        if barrier:
            self.home.pass_barrier()
        assert self._process.stdin is not None
        print(expression, file=self._process.stdin, flush=True)
        line = self._process.line()
        assert line, self._process.communicate()[1]
        return json.loads(line)

    def do(self, statements: str, *, barrier: bool = True) -> None:
        self.ask(f"exec({textwrap.dedent(statements)!r}, globals())", barrier=barrier)

    def end(self) -> None:
        self._process.end()
