"""Two real omdiscd's: they find each other, see each other go, and answer every bad order with the right error."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from mig.errors import MigError
from tests.support.kernel.daemon_lab import OMDISCD, PORT, Node, ask, base, nodes, refused, sleeper, standing
from tests.support.waiting import PATIENCE, until

__all__ = ["base", "nodes", "sleeper", "standing"]


def test_they_see_each_other_go_and_come_back(nodes: tuple[Node, Node]) -> None:
    n1, n2 = nodes
    assert n2.stop(signal.SIGKILL) == -signal.SIGKILL
    until(lambda: n1.states()["n2"] == "dead")
    n2.start()
    until(lambda: n1.states()["n2"] == "alive")
    assert n2.stop() == 0
    until(lambda: n1.states()["n2"] == "left", "a node that is stopped says so")
    kinds = [(e["to"], e["outcome"]) for e in n1.ask("events")["events"] if e["kind"] == "node"]
    assert [k for k in kinds if k[1] != "suspect"] == [("n2", "alive"), ("n2", "dead"), ("n2", "alive"), ("n2", "left")]
    assert not (n2.run / "mig" / "control.sock").exists()


def test_whois_takes_name_id_and_address(standing: tuple[Node, Node]) -> None:
    n1, _ = standing
    for text in ("n2", "2", "127.0.0.2"):
        assert n1.ask("whois", node=text)["node"]["name"] == "n2"
    with pytest.raises(MigError) as e:
        n1.ask("whois", node="n9")
    assert e.value.code == "bad-input" and "n1, n2" in e.value.hint


@pytest.mark.thorough
def test_block_reaches_the_other_and_outlives_the_daemon(nodes: tuple[Node, Node], sleeper: subprocess.Popen[bytes]) -> None:
    n1, n2 = nodes
    n2.ask("block")
    until(lambda: n1.ask("whois", node="n2")["node"]["accepting"] is False)
    assert "blocked" in refused("cannot-move", n1, pid=sleeper.pid, to="n2")
    n2.stop()
    n2.start()
    assert n2.ask("status", node="n2")["nodes"][0]["accepting"] is False
    n2.ask("noblock")
    until(lambda: n1.ask("whois", node="n2")["node"]["accepting"] is True)


def test_bad_orders(nodes: tuple[Node, Node], sleeper: subprocess.Popen[bytes]) -> None:
    n1, n2 = nodes
    assert "no process" in refused("bad-input", n1, pid=4_000_000, to="n2")
    assert "init" in refused("bad-input", n1, pid=1, to="n2")
    for wrong in (0, -5, None):
        assert "not a process id" in refused("bad-input", n1, pid=wrong, to="n2")
    for wrong in ("17", 1.5, True):
        assert "pid" in refused("bad-input", n1, pid=wrong, to="n2")
    assert "n9" in refused("bad-input", n1, pid=sleeper.pid, to="n9")
    assert "already" in refused("bad-input", n1, pid=sleeper.pid, to="n1")
    assert "already" in refused("bad-input", n1, pid=sleeper.pid, to="home")
    assert "destination" in refused("bad-input", n1, pid=sleeper.pid, to="")
    assert "timeout" in refused("bad-input", n1, pid=sleeper.pid, to="n2", timeout=-1)
    assert n1.process
    assert "omdiscd itself" in refused("bad-input", n1, pid=n1.process.pid, to="n2")
    n2.stop()
    assert "left" in refused("cannot-move", n1, pid=sleeper.pid, to="n2")
    assert sleeper.poll() is None


def test_threads_and_zombies_are_named(standing: tuple[Node, Node]) -> None:
    n1, _ = standing
    code = (
        "import threading,time; t=threading.Thread(target=time.sleep,args=(1000,),daemon=True); t.start();"
        "print(t.native_id,flush=True); time.sleep(1000)"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as p:
        assert p.stdout
        tid = int(p.stdout.readline())
        assert f"migrate {p.pid}" in refused("bad-input", n1, pid=tid, to="n2")
        p.kill()
        until(lambda: psutil.Process(p.pid).status() == psutil.STATUS_ZOMBIE)
        assert "has ended" in refused("bad-input", n1, pid=p.pid, to="n2")
    kernel = next((q.pid for q in psutil.process_iter() if q.pid == 2 and q.name() == "kthreadd"), 0)
    if kernel:  # containers do not see any
        assert "kernel thread" in refused("bad-input", n1, pid=kernel, to="n2")


def test_every_reason_is_listed(nodes: tuple[Node, Node]) -> None:
    n1, n2 = nodes
    n2.ask("block")
    until(lambda: n1.ask("whois", node="n2")["node"]["accepting"] is False)
    code = "import socket,time; s=socket.socket(socket.AF_NETLINK, socket.SOCK_RAW); print(flush=True); time.sleep(1000)"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as p:
        assert p.stdout
        p.stdout.readline()
        words = refused("cannot-move", n1, pid=p.pid, to="n2")
        assert "socket" in words and "n2 does not accept guests" in words
        plan = n1.ask("migrate", pid=p.pid, to="n2", dry_run=True)["result"]
        assert plan["plan"] and any("socket" in r for r in plan["reasons"])
        p.kill()


def test_other_users_may_look_and_not_touch(standing: tuple[Node, Node], sleeper: subprocess.Popen[bytes]) -> None:
    n1, _ = standing
    path = n1.run / "mig" / "control.sock"
    orders: dict[str, tuple[str, dict[str, Any]]] = {
        "status": ("", {}),
        "guests": ("", {}),
        "migrate": ("not-permitted", {"pid": sleeper.pid, "to": "n2"}),
        "lock": ("not-permitted", {"pid": sleeper.pid}),
        "block": ("not-permitted", {}),
        "job": ("not-permitted", {"pid": sleeper.pid, "flags": {}}),
    }
    for op, (code, m) in orders.items():
        read, write = os.pipe()
        child = os.fork()
        if child == 0:
            os.setgroups([])
            os.setresgid(65534, 65534, 65534)
            os.setresuid(65534, 65534, 65534)
            try:
                ask(path, op, **m)
                os.write(write, b"")
            except MigError as e:
                os.write(write, e.code.encode())
            except BaseException as e:
                os.write(write, repr(e).encode())
            os._exit(0)
        os.close(write)
        with os.fdopen(read) as r:
            assert r.read() == code, op
        os.waitpid(child, 0)


@pytest.mark.thorough
def test_locks_and_jobs_outlive_the_daemon(nodes: tuple[Node, Node], sleeper: subprocess.Popen[bytes]) -> None:
    n1, _ = nodes
    assert n1.ask("job", pid=sleeper.pid, flags={})["hold"] is False
    n1.ask("lock", pid=sleeper.pid)
    n1.stop(signal.SIGKILL)
    n1.start()
    until(lambda: n1.ask("guests", all=True)["guests"])
    (row,) = n1.ask("guests", all=True)["guests"]
    assert (row["role"], row["pid"], row["locked"], row["comm"]) == ("job", sleeper.pid, True, "sleep")
    n1.ask("unlock", pid=sleeper.pid)
    assert n1.ask("guests", all=True)["guests"][0]["locked"] is False
    sleeper.kill()
    sleeper.wait()
    until(lambda: not n1.ask("guests", all=True)["guests"])


def test_why_has_prices_and_a_sentence(standing: tuple[Node, Node], sleeper: subprocess.Popen[bytes]) -> None:
    n1, _ = standing
    m = until(lambda: len((m := n1.ask("why", pid=sleeper.pid))["prices"]) == 2 and m, "prices of both")
    assert [p["node"] for p in m["prices"]] == ["n1", "n2"]
    assert "stays" in m["text"] and m["reasons"]


def test_only_one_daemon(standing: tuple[Node, Node]) -> None:
    n1, n2 = standing
    env = {**os.environ, "MIG_RUN": str(n1.run / "mig"), "MIG_KEY": str(n1.key)}
    r = subprocess.run([OMDISCD, "-c", str(n2.config)], env=env, capture_output=True, text=True)
    assert r.returncode == 4 and "already" in r.stderr
    assert n1.states()


def test_a_wrong_key_hears_and_is_heard_by_nobody(nodes: tuple[Node, Node], base: Path) -> None:
    n1, _ = nodes
    (base / "other").write_bytes(os.urandom(32))
    (base / "other").chmod(0o600)
    n3 = Node(base, "n3", f'addr = "127.0.0.3"\nport = {PORT}\nmulticast = ""\nseeds = ["127.0.0.1"]\n')
    n3.key = base / "other"
    n3.start()
    try:
        until(lambda: any(c["name"] == "datagrams" for c in n1.ask("doctor")["checks"]))
        assert list(n3.states()) == ["n3"] and "n3" not in n1.states()
        with socket.create_connection(("127.0.0.1", PORT)) as s:
            s.sendall(b"GET / HTTP/1.0\r\n\r\n" + bytes(100))
            s.settimeout(PATIENCE)
            with contextlib.suppress(ConnectionResetError):
                while s.recv(1000):
                    pass
    finally:
        n3.stop()


def test_without_a_key_it_stays_on_loopback(base: Path) -> None:
    n = Node(base, "n1", f"port = {PORT}\n", key=False).start()
    try:
        (me,) = n.ask("status")["nodes"]
        assert me["addr"] == "127.0.0.1"
        assert "loopback" in n.log.read_text()
        assert not next(c for c in n.ask("doctor")["checks"] if c["name"] == "key")["ok"]
    finally:
        n.stop()


@pytest.fixture
def wire_between() -> Iterator[tuple[int, int]]:
    """Two network namespaces with a cable, each as the pid of a process in it."""

    def ip(pid: int, *args: str) -> None:
        subprocess.run(["nsenter", f"--net=/proc/{pid}/ns/net", "ip", *args], check=True)

    inside = [subprocess.Popen(["unshare", "--net", "sleep", "1000"]) for _ in range(2)]
    try:
        for p in inside:
            until(lambda p=p: os.stat(f"/proc/{p.pid}/ns/net").st_ino != os.stat("/proc/self/ns/net").st_ino)  # type: ignore[misc]
        a, b = (p.pid for p in inside)
        ip(a, "link", "add", "c1", "type", "veth", "peer", "name", "c2", "netns", str(b))
        for i, pid in ((1, a), (2, b)):
            ip(pid, "address", "add", f"10.99.77.{i}/24", "dev", f"c{i}")
            ip(pid, "link", "set", f"c{i}", "up")
            ip(pid, "link", "set", "lo", "up")
        yield a, b
    finally:
        for p in inside:
            p.kill()
            p.wait()


def test_multicast_alone_makes_a_pool(base: Path, wire_between: tuple[int, int]) -> None:
    """No seeds, no addresses: the interface given on the command line is enough."""
    n1, n2 = (Node(base, f"n{i}", "", netns=ns) for i, ns in enumerate(wire_between, 1))
    try:
        n1.start("-i", "c1")
        n2.start("-i", "c2")
        until(lambda: n1.states() == n2.states() == {"n1": "alive", "n2": "alive"})
        assert {n["id"] for n in n1.ask("status")["nodes"]} == {77 * 256 + 1, 77 * 256 + 2}
        until(lambda: next(c for c in n2.ask("doctor")["checks"] if c["name"] == "multicast")["ok"])
    finally:
        for n in (n1, n2):
            if n.process:
                n.stop()


def test_an_interface_that_is_not_there(base: Path) -> None:
    n = Node(base, "n1", "").start("-i", "nosuch0", wait=False)
    assert n.process and n.process.wait() == 4
    assert "nosuch0" in n.log.read_text()


def test_load_is_exact(standing: tuple[Node, Node]) -> None:
    """Three busy threads, one of them in a process with two, are three more runnable threads."""
    n1, _ = standing
    from omdiscd.load.procscan import ProcessTable

    busy = "f=lambda:[hashlib.pbkdf2_hmac('sha256',b'x',b'y',9**9) for _ in range(9)]"
    code = f"import threading,hashlib\n{busy}\nthreading.Thread(target=f,daemon=True).start()\nprint(flush=True)\nf()"
    commands = [sys.executable, "-c", code], ["sh", "-c", "echo; while :; do :; done"]
    procs = [subprocess.Popen(c, stdout=subprocess.PIPE) for c in commands]
    try:
        for p in procs:
            assert p.stdout is not None and p.stdout.readline()
        table, looks = ProcessTable(), []
        for _ in range(2):
            looks.append(time.monotonic())
            table.look(looks[-1])
            looks.append(time.monotonic())
            time.sleep(1.5)
        # a look lasts as long as the machine likes: each counter grew for a time between these two, but for a last wait for a CPU
        told, least, most = looks[2] - looks[0], looks[2] - looks[1] - 0.3, looks[3] - looks[0]
        for p, threads in zip(procs, (2, 1), strict=True):
            assert threads * least <= table.processes[p.pid].runnable * told <= threads * most, (table.processes[p.pid], looks)
        until(lambda: n1.ask("status", node="n1")["nodes"][0]["load"] > 0)
    finally:
        for p in procs:
            with p:
                p.kill()


# -- jobs that start elsewhere -----------------------------------------------------------------------------------------------------------


def launch(on: Node, /, program: str, **flags: Any) -> tuple[subprocess.Popen[bytes], dict[str, Any]]:
    """As mosrun does: register, and exec when told."""
    read, write = os.pipe()
    p = subprocess.Popen(
        ["bash", "-c", f"read go <&{read}; exec {program}"], pass_fds=[read], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )  # fmt: skip
    os.close(read)
    try:
        answer = on.ask("job", pid=p.pid, flags=flags)
    except BaseException:
        p.kill()
        p.wait()
        raise
    else:
        os.write(write, b"go\n")
    finally:
        os.close(write)
    return p, answer


@pytest.mark.thorough
def test_a_job_that_cannot_start_there_starts_here(nodes: tuple[Node, Node]) -> None:
    """It is held at its exec; the other node is full by then; it is let go, untraced, unfrozen, in its old cgroup."""
    n1, n2 = nodes
    n2.stop()
    n2.config.write_text(n2.config.read_text() + "max_guests = 0\n")
    n2.start()
    until(lambda: n1.states()["n2"] == "alive")
    p, answer = launch(n1, "sh -c 'exit 7'", node="n2")
    assert answer["hold"] is True and answer["to"] == "n2"
    assert p.wait() == 7
    until(lambda: [e for e in n1.ask("events")["events"] if e["kind"] == "job"])
    (event,) = [e for e in n1.ask("events")["events"] if e["kind"] == "job"]
    assert event["outcome"] == "starts at home" and "max_guests" in event["reason"]


def test_a_job_is_let_go_when_the_daemon_dies(nodes: tuple[Node, Node]) -> None:
    n1, _ = nodes
    read, write = os.pipe()
    with subprocess.Popen(
        ["bash", "-c", f"read go <&{read}; exec sh -c 'exit 7'"], pass_fds=[read], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
    ) as p:
        os.close(read)
        assert n1.ask("job", pid=p.pid, flags={"node": "n2"})["hold"] is True
        n1.stop(signal.SIGKILL)
        os.write(write, b"go\n")
        os.close(write)
        assert p.wait() == 7


def test_here_is_no_hold(standing: tuple[Node, Node]) -> None:
    n1, _ = standing
    for flags in ({"node": "n1"}, {"home": True, "best": True}, {}):
        p, answer = launch(n1, "true", **flags)
        assert answer["hold"] is False and p.wait() == 0


def test_an_unknown_node_is_told_before_anything_is_held(standing: tuple[Node, Node]) -> None:
    with pytest.raises(MigError) as e:
        launch(standing[0], "true", node="n9")
    assert e.value.code == "bad-input"
