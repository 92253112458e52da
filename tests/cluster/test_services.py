"""Unix sockets of services at home, to which a guest connects from wherever it is."""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, migrate, servant
from tests.support.waiting import first, some

WHO = "struct.unpack('3i', c.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))"
CONNECT = "global c; c = socket.socket(socket.AF_UNIX, socket.SOCK_{kind}); c.settimeout(120); c.connect('{name}')"
FAILS = """
def fails(name, kind=socket.SOCK_STREAM):
    try:
        socket.socket(socket.AF_UNIX, kind).connect(name)
    except OSError as e:
        return e.errno
"""


@pytest.fixture
def service(lab: Any) -> Iterator[Servant]:
    """A process of root at home, in a directory that all may use."""
    with servant(lab, 0) as s:
        s.do("import shutil, socket, struct; os.umask(0); os.mkdir('/tmp/services'); os.chdir('/tmp/services')")
        s.do("""
def offers(name, kind=socket.SOCK_STREAM):
    s = socket.socket(socket.AF_UNIX, kind)
    s.bind(name)
    if kind != socket.SOCK_DGRAM:
        s.listen()
    return s
""")
        yield s
        s.do("shutil.rmtree('/tmp/services')")


@pytest.fixture(params=[pytest.param(0, marks=pytest.mark.thorough), 1000])
def guest(lab: Any, service: Servant, request: pytest.FixtureRequest) -> Iterator[Servant]:
    """One of root's, one of an ordinary user's."""
    with servant(lab, request.param, cwd="/tmp/services") as s:
        s.do("import hashlib, socket")
        s.do(FAILS)
        yield s


def test_a_service_sees_who_asks_and_both_get_all(lab: Any, service: Servant, guest: Servant) -> None:
    service.do("global s; s = offers('data')")
    me = guest.ask("os.getpid(), os.geteuid(), os.getegid()")
    for to in ("n2", "n3", "home"):
        migrate(lab, guest.pid, to)
        guest.do(CONNECT.format(kind="STREAM", name="data"))
        service.do("global c; c, _ = s.accept()")
        if to != "home":  # there it has a number of its own for others
            assert service.ask(WHO) == me
        guest.begin("(lambda d: (c.sendall(d), c.shutdown(socket.SHUT_WR), hashlib.sha256(d).hexdigest()))(os.urandom(3_000_000))[2]")
        service.do("global got; got = b''.join(iter(lambda: c.recv(1 << 16), b''))")
        assert hashlib.sha256(bytes.fromhex(service.ask("got.hex()"))).hexdigest() == guest.answer()
        service.begin("c.sendall(got[:1_000_000]), c.close()")
        assert len(guest.ask("b''.join(iter(lambda: c.recv(1 << 16), b''))")) == 1_000_000
        service.answer()
        guest.do("c.close()")


def test_messages_stay_whole(lab: Any, service: Servant, guest: Servant) -> None:
    service.do("global s, d; s = offers('packets', socket.SOCK_SEQPACKET); d = offers('datagrams', socket.SOCK_DGRAM)")
    service.do("d.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)")
    me = guest.ask("os.getpid(), os.geteuid(), os.getegid()")
    migrate(lab, guest.pid, "n2")
    guest.do(CONNECT.format(kind="SEQPACKET", name="packets") + "; c.send(b'one'); c.send(bytes(90_000))")
    service.do("global c; c, _ = s.accept()")
    assert service.ask("len(c.recv(1 << 20)), len(c.recv(1 << 20))") == (3, 90_000)
    guest.do(CONNECT.format(kind="DGRAM", name="datagrams") + "; c.send(b'one'); c.send(bytes(90_000))")
    for length in (3, 90_000):
        service.do("global m; m = d.recvmsg(1 << 20, 64)")
        assert service.ask("len(m[0]), struct.unpack('3i', m[1][0][2])") == (length, me)
    service.do("d.close()")
    guest.do("""
try:
    while True:
        c.send(b'anybody?')
        time.sleep(0.01)
except ConnectionRefusedError:
    pass
""")


@pytest.mark.thorough
def test_empty_and_very_long_messages_arrive(lab: Any, service: Servant, guest: Servant) -> None:
    service.do("global s, d; s = offers('packets', socket.SOCK_SEQPACKET); d = offers('datagrams', socket.SOCK_DGRAM); d.settimeout(120)")
    migrate(lab, guest.pid, "n2")
    guest.do(CONNECT.format(kind="SEQPACKET", name="packets") + "; c.send(b''); c.send(b'after')")
    service.do("global c; c, _ = s.accept(); c.send(b''); c.send(b'answer')")
    assert service.ask("c.recv(99), c.recv(99)") == (b"", b"after")
    migrate(lab, guest.pid, "n3")
    assert guest.ask("c.recv(99), c.recv(99)") == (b"", b"answer")
    guest.do(CONNECT.format(kind="DGRAM", name="datagrams") + "; c.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)")
    guest.do("c.send(bytes(300_000)); c.send(b'next')")
    assert service.ask("len(d.recv(1 << 20))") == 300_000


def test_who_is_refused_at_home_is_refused_away(lab: Any, service: Servant, guest: Servant) -> None:
    service.do("global s, closed; s = offers('data'); offers('ended').close(); open('file', 'w'); closed = offers('closed')")
    service.do("os.chmod('closed', 0o600)")
    looks = "[fails(n) for n in ('data', 'ended', 'file', 'none')], fails('data', socket.SOCK_SEQPACKET), fails('closed')"
    looks += ", os.stat('closed').st_mode"
    at_home = guest.ask(looks)
    migrate(lab, guest.pid, "n2")
    assert guest.ask(looks) == at_home
    service.do("s.close()")
    assert guest.ask("fails('data')") == guest.ask("fails('ended')")
    service.do("os.unlink('data'); s = offers('data')")
    assert guest.ask("fails('data')") is None


def test_a_descriptor_ends_the_connection(lab: Any, service: Servant, guest: Servant) -> None:
    service.do("global s; s = offers('data')")
    migrate(lab, guest.pid, "n2")
    guest.do(CONNECT.format(kind="STREAM", name="data") + "; socket.send_fds(c, [b'x'], [0])")
    assert service.ask("s.accept()[0].recv(10)") == b""
    assert guest.ask("c.recv(10)") == b""
    guest.do(CONNECT.format(kind="STREAM", name="data"))
    service.do("c = s.accept()[0]; socket.send_fds(c, [b'x'], [0])")
    assert guest.ask("c.recv(10)") == b""
    lab.wait_for(lambda: len(lab.events("n1", kind="connection", pid=guest.pid)) == 2, what="its user is told of both")
    service.do("s = offers('wayland-0')")  # of no use without descriptors
    assert guest.ask("fails('wayland-0')") == errno.ECONNREFUSED


@pytest.mark.thorough
def test_a_client_that_has_a_name_and_asks_who_sends(lab: Any, service: Servant, guest: Servant) -> None:
    """As those of systemd's library do."""
    service.do("s = offers('data')")
    new = "c = socket.socket(socket.AF_UNIX); c.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1); c.bind(''); c.connect('data')"
    for to in ("n2", "n3"):
        guest.do(new)
        service.do("c = s.accept()[0]")
        migrate(lab, guest.pid, to)
        service.do("c.send(b'hello')")
        assert guest.ask("c.recv(9)") == b"hello"


@pytest.mark.thorough
def test_what_a_guest_logs_is_in_homes_log(lab: Any, service: Servant, guest: Servant) -> None:
    service.do("global d; d = offers('log', socket.SOCK_DGRAM); os.path.lexists('/dev/log') and os.unlink('/dev/log')")
    guest.do("import syslog")
    for at in ("/tmp/services/log", ""):  # as systemd has it, and as others do
        service.do(f"os.symlink({at!r}, '/dev/log')" if at else "d.close(); d = offers('/dev/log', socket.SOCK_DGRAM)")
        migrate(lab, guest.pid, "n2")
        guest.do("syslog.syslog('from afar'); syslog.closelog()")
        assert service.ask("d.recv(100)").endswith(b"from afar")
        migrate(lab, guest.pid, "home")
        service.do("os.unlink('/dev/log')")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("path", "steps"),
    [
        ("/dev/log", "log n2 restart log restart log stop lose"),
        ("/dev/log", "n2 open restart log"),
        ("/dev/log", "n2 open stop lose"),
        ("/tmp/services/log", "n2 log restart log n3 log restart log home restart log"),
        ("/tmp/services/log", "n2 log forbid lose"),
        ("/dev/log", "log n2 close n3 log n2 close log home log"),
    ],
)
def test_syslog_outlasts_a_restart_of_the_logger(lab: Any, service: Servant, path: str, steps: str) -> None:
    start = f"d = offers({path!r}, socket.SOCK_DGRAM); d.settimeout(20)"
    restart = f"d.close(); os.unlink({path!r}); {start}"
    loggers = {"restart": restart, "stop": "d.close()", "forbid": f"{restart}; os.chmod({path!r}, 0o600)"}
    service.do(f"os.path.lexists('/dev/log') and os.unlink('/dev/log'); {start}")
    service.do(f"os.path.exists('/dev/log') or os.symlink({path!r}, '/dev/log')")
    with servant(lab) as guest:
        guest.do("import syslog")
        for n, step in enumerate(steps.split()):
            if step in loggers:
                service.do(loggers[step])
            elif step == "open":
                guest.do("syslog.openlog('guest', syslog.LOG_NDELAY)")
            elif step == "close":
                guest.do("syslog.closelog()")
            elif step in ("log", "lose"):
                guest.do(f"syslog.syslog('line {n}')")
                assert step == "lose" or service.ask("d.recv(100)").endswith(b"line %d" % n)
            else:
                guest.move(step)
        assert (guest.end(), guest.last_words()) == (0, "")
    assert not service.ask("d.fileno() >= 0 and len(select.select([d], [], [], 0)[0])")
    service.do("os.unlink('/dev/log')")


@pytest.mark.parametrize("kind", [*first(1, ["STREAM", "DGRAM"]), *some([("SEQPACKET",)])])
@pytest.mark.parametrize("made", first(1, ["home", "n2"]))
@pytest.mark.thorough
def test_a_connection_goes_where_the_guest_goes(lab: Any, service: Servant, guest: Servant, kind: str, made: str) -> None:
    """With what neither side has read yet."""
    service.do(f"global s; s = offers('data', socket.SOCK_{kind})")
    if made != "home":
        migrate(lab, guest.pid, made)
    guest.do(CONNECT.format(kind=kind, name="data") + "; c.setblocking(False)")
    answers = kind != "DGRAM"
    service.do("global c; c = s.accept()[0]" if answers else "global c; c = s")
    for n, to in enumerate(["n2", "n3", "home", "n2"][made != "home" :]):
        guest.do(f"c.send(b'up {n}')")
        if answers:
            service.do(f"c.send(b'down {n}')")
        migrate(lab, guest.pid, to)
        assert service.ask("c.recv(100)") == f"up {n}".encode()
        if answers:
            assert guest.ask("(select.select([c], [], [], 120), c.recv(100))[1]") == f"down {n}".encode()
        assert guest.ask("c.getblocking()") is False
    if answers:
        service.do("c.close()")
        assert guest.ask("(select.select([c], [], [], 120), c.recv(100))[1]") == b""


@pytest.mark.parametrize("to", [pytest.param("home", marks=pytest.mark.thorough), "n3"])
def test_an_answer_ends_after_a_move_if_its_service_has_closed_before(lab: Any, service: Servant, to: str) -> None:
    """The answer is larger than the guest's socket, so the keeper still has its end when home has forgotten the connection."""
    with servant(lab, cwd="/tmp/services") as guest:
        service.do("global s; s = offers('answers')")
        guest.move("n2")
        guest.do("import socket; " + CONNECT.format(kind="STREAM", name="answers"))
        service.do("c, _ = s.accept(); c.sendall(bytes(400_000)); c.close()")
        guest.move(to)
        assert guest.ask("len(b''.join(iter(lambda: c.recv(1 << 16), b'')))") == 400_000
        assert guest.end() == 0 and not guest.last_words()


def test_a_request_that_the_service_has_not_read_does_not_end_like_an_empty_answer(lab: Any, service: Servant) -> None:
    """The guest gets ECONNRESET as at home, or status 74 if its socket can no longer be given that error."""
    with servant(lab, cwd="/tmp/services") as guest:
        service.do("global s; s = offers('drops')")
        guest.move("n2")
        guest.do("import socket\ndef hear():\n    try: return c.recv(9)\n    except ConnectionResetError: return 'reset'")
        for sends, reads, heard in (("pass", 0, "reset"), ("pass", 9, b""), ("c.shutdown(socket.SHUT_WR)", 0, b"")):
            guest.do(CONNECT.format(kind="STREAM", name="drops") + f"; c.send(b'question'); {sends}")
            service.do(f"c, _ = s.accept(); c.recv(1, socket.MSG_PEEK); c.recv({reads}); c.send(b'start'); c.close()")
            assert guest.ask("hear(), hear()") == (b"start", heard)
        assert guest.end() == 74 and guest.last_words().count("without reading") == 1


@pytest.mark.thorough
def test_a_reset_does_not_become_an_end_of_file_in_a_move(lab: Any, service: Servant) -> None:
    """Behind a long answer it is still with the keeper, and moves. In the guest's socket it cannot be restored."""
    with servant(lab, cwd="/tmp/services") as guest:

        def reset_after(size: int) -> None:
            guest.do(CONNECT.format(kind="STREAM", name="drops") + "; c.send(b'question')")
            service.do(f"c, _ = s.accept(); c.recv(1); c.sendall(bytes({size})); c.close()")
            guest.do("select.select([c], [], [])")

        service.do("global s; s = offers('drops')")
        guest.move("n2")
        for size, to, status in ((400_000, "n3", 0), (0, "n2", 1)):
            reset_after(size)
            moved = lab.run("n1", f"migrate {guest.pid} {to}")
            with pytest.raises(AssertionError, match="ConnectionResetError"):
                guest.do("got = 0\nwhile data := c.recv(1 << 16): got += len(data)")
            assert (guest.ask("got"), bool(moved.returncode), "ECONNRESET" in moved.stderr) == (size, status, status), moved
        reset_after(0)
        guest.move("home")  # which must be possible
        assert guest.end() == 0 and guest.last_words().count("ECONNRESET") == 1


@pytest.mark.thorough
def test_a_write_to_a_service_that_reads_no_more_fails_or_is_reported(lab: Any, service: Servant) -> None:
    with servant(lab, cwd="/tmp/services") as guest:
        service.do("global s; s = offers('deaf')")
        guest.move("n2")
        guest.do(CONNECT.format(kind="STREAM", name="deaf"))
        service.do("c, _ = s.accept(); c.shutdown(socket.SHUT_RD); c.send(b'enough')")
        with pytest.raises(AssertionError, match="BrokenPipeError"):
            guest.ask("c.recv(9), c.send(b'more')")
        assert not lab.events("n1", kind="connection", pid=guest.pid)
        guest.do(CONNECT.format(kind="STREAM", name="deaf") + "; c.send(b'x')")
        # Home finds a shutdown that precedes the proxy's setup, and then no write is lost.
        service.do("c, _ = s.accept(); c.recv(1); c.shutdown(socket.SHUT_RD)")
        with pytest.raises(AssertionError, match="BrokenPipeError"):
            guest.do("while True: c.send(b'lost'); time.sleep(0.01)")
        service.do("c.send(b'answer')")
        assert guest.ask("c.recv(9)") == b"answer"
        assert guest.end() == 74 and guest.last_words().count("EPIPE") == 1


@pytest.mark.thorough
@pytest.mark.parametrize("lost", ["datagram", "descriptor", "other user", "answer"])
def test_a_lost_write_changes_the_status(lab: Any, service: Servant, lost: str) -> None:
    """An answer with a descriptor does not: the C library asks nscd for one, and can do without."""
    kind = "DGRAM" if lost in ("datagram", "other user") else "STREAM"
    with servant(lab, 0, cwd="/tmp/services") as guest:
        service.do(f"s = offers('data', socket.SOCK_{kind})")
        guest.move("n2")
        guest.do("os.setuid(1000); " * (lost == "other user") + CONNECT.format(kind=kind, name="data") + "; c.send(b'first')")
        if lost == "datagram":
            service.do("s.recv(9); s.close()")
            guest.do("c.send(b'second')")
        elif lost == "descriptor":
            guest.do("socket.send_fds(c, [b'x'], [0])")
        elif lost == "answer":
            service.do("c = s.accept()[0]; c.recv(9); socket.send_fds(c, [b'x'], [0])")
            guest.do("c.recv(9)")
        assert guest.end() == (0 if lost == "answer" else 74) and guest.last_words()


@pytest.mark.thorough
def test_a_connection_stays_half_closed_and_keeps_its_options_in_a_move(lab: Any, service: Servant) -> None:
    with servant(lab, cwd="/tmp/services") as guest:
        service.do("global s; s = offers('half')")
        guest.do("import socket; " + CONNECT.format(kind="STREAM", name="half") + "; c.shutdown(socket.SHUT_WR)")
        guest.do("c.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 6)")
        service.do("global c; c, _ = s.accept()")
        guest.move("n2")
        with pytest.raises(AssertionError, match="BrokenPipeError"):
            guest.ask("c.send(b'lost')")
        service.do("c.send(b'answer')")
        assert guest.ask("c.recv(9), c.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT)") == (b"answer", 6)


@pytest.mark.thorough
def test_abstract_names_of_home_are_there(lab: Any, service: Servant, guest: Servant) -> None:
    service.do(r"s = offers('\0early\0'); lock = socket.socket(socket.AF_UNIX); lock.bind('\0lock')")
    me = guest.ask("os.getpid(), os.geteuid(), os.getegid()")
    migrate(lab, guest.pid, "n2")
    guest.do(CONNECT.format(kind="STREAM", name=r"\0early\0"))
    service.do("c = s.accept()[0]")
    assert service.ask(WHO) == me
    assert guest.ask(r"fails('\0lock'), fails('\0early'), fails('\0late')") == (errno.ECONNREFUSED,) * 3
    with pytest.raises(AssertionError, match="already in use"):
        guest.do(r"socket.socket(socket.AF_UNIX).bind('\0lock')")
    guest.do(r"own = socket.socket(socket.AF_UNIX); own.bind('\0own'); own.listen()")
    lab.wait_for(lambda: service.ask("' @own\\n' in open('/proc/net/unix').read()"), "home has reserved the guest's name")
    with pytest.raises(AssertionError, match="already in use"):
        service.do(r"offers('\0own')")
    for _ in range(2):  # services come, go, and come again
        service.do(r"d = offers('\0late', socket.SOCK_DGRAM); late = offers('\0late', socket.SOCK_SEQPACKET)")
        lab.wait_for(lambda: not guest.ask(r"fails('\0late', socket.SOCK_SEQPACKET) or fails('\0late', socket.SOCK_DGRAM)"), "it is there")
        guest.do(r"socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b'hello', '\0late')")
        assert service.ask("late.accept()[0].recv(9), d.recv(9)") == (b"", b"hello")
        service.do("d.close(); late.close()")
        lab.wait_for(lambda: guest.ask(r"fails('\0late', socket.SOCK_DGRAM) and fails('\0late', socket.SOCK_SEQPACKET)"), "it is gone")
    guest.do(r"fails('\0own'); own.accept(); own.close()")
    for to in ("n3", "home"):
        service.do("c.send(b'down')")
        migrate(lab, guest.pid, to)
        assert guest.ask("c.send(b'up'), c.recv(9)") == (2, b"down")
        assert service.ask("c.recv(9)") == b"up"


def test_a_job_finds_names_and_ports_of_home_from_its_first_moment(lab: Any, service: Servant) -> None:
    service.do(r"s = offers('\0first'); t = socket.create_server(('', 0))")
    service.do("threading.Thread(target=lambda: s.accept()[0].send(b'hello'), daemon=True).start()")
    job = r"import _socket as s; c = s.socket(s.AF_UNIX); c.connect('\0first'); print(c.recv(9)); s.socket().bind(('', %d))"
    done = lab.run("n1", ["mosrun", "-N", "n2", "python3", "-S", "-c", job % service.ask("t.getsockname()[1]")], uid=1000)
    assert done.stdout == "b'hello'\n" and "already in use" in done.stderr, done
