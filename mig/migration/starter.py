"""Home's side of a start by exec: ``mosrun`` waits before its own exec, and the host executes the program in its place.

``mosrun`` offers that with a socket pair, the *link*, on which it has sent its arguments (``mig/mosrun_start.c``). It then obeys:

* :data:`COMMIT`: the program may run on the host from now on. :data:`ROLLBACK` takes that back.
* :data:`DEPUTY`, with that program attached: become the deputy, on the same link.
* Anything else, or EOF: before the commit, reply :data:`RUNS_HERE` and execute the program at home. After it, die by SIGKILL.

So the program never runs twice, whichever helper dies, and this side needs no journal.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
import struct
import time
from collections.abc import Iterator

from mig.criu import process_attrs
from mig.errors import CannotMove
from mig.homefs.client.prefetch import is_homes
from mig.inspect import rights, sandbox
from mig.kernel import as_owner, libc, procfs
from mig.kernel.ptrace import Tracee
from mig.kernel.tty_devices import pts_index
from mig.messages.start import NO_LOGIN, OpenFile, Start
from mig.model import ProcessFacts

OPTION = "--starter-fd"
"""The option with which an agent gets its end of the link."""
COMMIT, ROLLBACK, DEPUTY, RUNS_HERE = b"C", b"U", b"D", b"R"
_HEADER = struct.Struct("=QQ")
"""The signal mask and the number of arguments. The program, the arguments and the environment follow, each with a zero byte."""
_MAX_PACKET = 1 << 17
_CREDENTIALS = struct.Struct("=iII")
_SO_PEERGROUPS = 59
_MAX_GROUPS = 256
"""The most that fit into the buffer of Python's getsockopt."""
_DEVICES = frozenset(f"/dev/{name}" for name in ("null", "zero", "full", "random", "urandom"))
_NAMESPACES = ("mnt", "user", "pid", "pid_for_children", "net", "ipc", "uts", "time", "time_for_children", "cgroup")
_UNLIMITED = (1 << 64) - 1
_VALUES = slice(26, 68)
"""The columns of /proc/PID/limits with the two values."""


def take_link(pid: int, fd: int) -> socket.socket | None:
    """Return our end of the link that process ``pid`` offers as ``fd``, or None if only a dump and restore preserve all of its state."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
        on_failure.callback(os.close, copy := libc.pidfd_getfd(pid, fd))
        link = socket.socket(fileno=copy)
        on_failure.pop_all()
        on_failure.enter_context(link)
        if (link.family, link.type) == (socket.AF_UNIX, socket.SOCK_SEQPACKET) and _maker(link)[0] == pid and is_plain(pid):
            link.setblocking(False)
            on_failure.pop_all()
            return link
    return None


def _maker(link: socket.socket) -> tuple[int, int, int]:
    """Return the PID, UID and GID with which the socket pair was created."""
    pid, uid, gid = _CREDENTIALS.unpack(link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return pid, uid, gid


def is_plain(pid: int, *, is_traced: bool = False) -> bool:
    """Return whether a start by exec preserves all that /proc shows of a process. ``is_traced``: by the caller. Raises ``OSError``."""
    status, st = procfs.status(pid), procfs.stat(pid)
    if rights.common_groups([status]) is None or len(status.groups) > _MAX_GROUPS:
        return False
    if rights.words(rights.of(pid, status)) or sandbox.is_enforced(sandbox.security_label(pid)):
        return False
    if status.threads > 1 or procfs.children(pid) or (status.tracer and not is_traced) or status.seccomp or status.no_new_privs:
        return False
    if status.sig_pending or status.shd_pending or (st.tty_nr and (st.sid == pid or pts_index(st.tty_nr) < 0)):
        return False
    if any(procfs.ns(pid, kind) != procfs.ns(os.getpid(), kind) for kind in _NAMESPACES) or os.readlink(f"/proc/{pid}/root") != "/":
        return False
    if any(s.inner for s in process_attrs.Settings().read([pid], at_home=True)) or not _is_named(os.readlink(f"/proc/{pid}/cwd")):
        return False
    inherited = _inherited(pid)
    pipes = {(d.target, d.flags) for d in inherited if d.target.startswith("pipe:")}
    return len(pipes) == len(dict(pipes)) and all(_is_plain_file(pid, d) for d in inherited)


def _inherited(pid: int) -> list[procfs.Descriptor]:
    return [d for d in procfs.descriptors(pid).values() if not d.cloexec]


def _is_named(path: str) -> bool:
    return is_homes(path) and not path.endswith(" (deleted)")


def _is_plain_file(pid: int, d: procfs.Descriptor) -> bool:
    if d.flags & (os.O_PATH | os.O_ASYNC) or d.extra:  # fdinfo has further lines for locks and leases
        return False
    if d.target.startswith("pipe:"):
        return d.flags & os.O_ACCMODE != os.O_RDWR and not d.flags & os.O_DIRECT
    st = os.stat(f"/proc/{pid}/fd/{d.fd}")
    if stat.S_ISCHR(st.st_mode):
        return d.target in _DEVICES or d.target == f"/dev/pts/{pts_index(st.st_rdev)}"
    return stat.S_ISREG(st.st_mode) and _is_named(d.target)


@contextlib.contextmanager
def stopped(link: socket.socket, facts: ProcessFacts) -> Iterator[None]:
    """Keep the process stopped. Raises :class:`CannotMove` unless it has the credentials of its request, and ``facts`` has the same.

    It could otherwise execute a set-user-ID program at the right moment, and have its arguments run with that program's rights or files.
    """
    tracee = Tracee(facts.pid, suspend_seccomp=False)
    try:
        tracee.stop()
        status, (_, uid, gid) = procfs.status(facts.pid), _maker(link)
        groups = sorted(memoryview(link.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, 4 * _MAX_GROUPS)).cast("I"))
        now = status.uids[0], status.gids[0], rights.common_groups([status]), status.threads
        if now != (uid, gid, groups, 1) or (facts.uid, facts.gid, facts.groups, facts.tree) != (uid, gid, groups, [facts.pid]):
            raise CannotMove(f"{facts.comm} ({facts.pid}) has changed its credentials or its children since it asked for a node")
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            tracee.detach()


def describe(link: socket.socket, facts: ProcessFacts) -> Start:
    """Return what the process was about to execute, and its state. Raises :class:`CannotMove` and ``OSError``."""
    pid, packet = facts.pid, link.recv(_MAX_PACKET)
    if len(packet) <= _HEADER.size or not packet.endswith(b"\0") or len(packet) == _MAX_PACKET:
        raise CannotMove(f"{facts.comm} ({pid}) has not sent its arguments")
    blocked, count = _HEADER.unpack_from(packet)
    program, *words = packet[_HEADER.size : -1].split(b"\0")
    status, rows = procfs.status(pid), procfs.read(f"/proc/{pid}/limits").splitlines()[1:]
    limits = [[_UNLIMITED if value == b"unlimited" else int(value) for value in row[_VALUES].split()] for row in rows]
    attributes = process_attrs.Settings()
    settings = process_attrs.with_starts(attributes.add_cpu_times(attributes.read([pid], at_home=True), [pid]), {pid: facts.start})
    return Start(
        program=program, argv=words[:count], environment=words[count:], cwd=os.readlink(f"/proc/{pid}/cwd"), files=_files(facts),
        umask=int(status.fields["Umask"], 8), policy=os.sched_getscheduler(pid), nice=procfs.stat(pid).nice,
        oom_score_adj=procfs.oom_score_adj(pid), limits=[(soft, hard) for soft, hard in limits],
        bounding=int(status.fields["CapBnd"], 16), inheritable=int(status.fields["CapInh"], 16), ambient=int(status.fields["CapAmb"], 16),
        ignored=status.sig_ignored, blocked=blocked, settings=[s.to_map() for s in settings], realtime=time.time_ns(),
        login_uid=_login_uid(pid),
    )  # fmt: skip


def _login_uid(pid: int) -> int:
    with contextlib.suppress(FileNotFoundError):  # the kernel has no auditing
        return int(procfs.read(f"/proc/{pid}/loginuid"))
    return NO_LOGIN


def _files(facts: ProcessFacts) -> list[OpenFile]:
    pid, inherited, found = facts.pid, _inherited(facts.pid), []
    pipes = {e.key: e.id for e in facts.externals if e.kind == "pipe"}
    shared = {f.fd: index for index, f in enumerate(facts.shared_files)}
    first: dict[str, list[tuple[int, int]]] = {}  # by target: the index and number of the first descriptor of each description
    for index, d in enumerate(inherited):
        others = first.setdefault(d.target, [])
        if (same := next((i for i, fd in others if libc.kcmp(pid, pid, libc.KCMP_FILE, fd, d.fd) == 0), None)) is not None:
            found.append(OpenFile(fd=d.fd, copy_of=same))
            continue
        others.append((index, d.fd))
        if d.target in pipes:
            found.append(OpenFile(fd=d.fd, flags=d.flags, external=pipes[d.target]))
        else:
            position = 0 if d.target.startswith("/dev/") and not is_homes(d.target) else d.pos
            found.append(OpenFile(fd=d.fd, flags=d.flags, path=d.target, position=position, shared=shared.get(d.fd, -1)))
    return found


def replaced(pid: int, start: Start) -> str:
    """Return a path in ``start`` that does not lead to the process's open file or working directory any more, or ""."""
    for name, path in (("cwd", start.cwd), *((f"fd/{f.fd}", f.path) for f in start.files if is_homes(f.path))):
        try:
            if as_owner.if_denied(pid, libc.identity, path) != libc.identity(f"/proc/{pid}/{name}"):
                return path
        except FileNotFoundError:
            return path
    return ""
