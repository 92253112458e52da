"""Datagrams reach a guest as they would at home, or its user is told."""

from __future__ import annotations

import errno
import os
import shlex
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.faults.script_job import Script
from tests.support.lab.helpers import Servant, migrate, servant
from tests.support.lab.split import pid_on
from tests.support.lab.stalls import row, stalled
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.thorough

UDP = """
import ctypes, struct
def udp(port, *options):
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    for option in (socket.SO_BROADCAST, *options):
        s.setsockopt(socket.SOL_SOCKET, option, 1)
    s.bind(('', port))
    return s
def until_end(s):
    return list(iter(lambda: s.recv(99), b'end'))
def steered(port):
    group = [udp(port, socket.SO_REUSEPORT) for _ in range(2)]
    code = ctypes.create_string_buffer(struct.pack('HBBI', 6, 0, 0, 1))
    group[0].setsockopt(socket.SOL_SOCKET, 51, struct.pack('HP', 1, ctypes.addressof(code)))
    return group
"""
UNREACHABLE = """
def unreachable(sender, to):
    quoted = struct.pack('>BxH4xBB2x', 0x45, 28, 64, 17) + socket.inet_aton('127.0.0.1') * 2 + struct.pack('>4H', sender, to, 8, 0)
    check = -int.from_bytes(bytes([3, 3, 0, 0]) + quoted, 'big') % 0xFFFF
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as raw:
        raw.sendto(struct.pack('>BBH4x', 3, 3, check) + quoted, ('127.0.0.1', 0))
"""


def told(lab: LabUnderTest, pid: int) -> list[str]:
    return [e["reason"] for e in lab.events(HOME, kind="network", pid=pid)]


def test_waiting_datagrams_outlive_the_removal_of_a_chain(lab: LabUnderTest, faults: Faults) -> None:
    everybody = f"{lab.lab.node(HOME).addr.rpartition('.')[0]}.255"
    with servant(lab, 1000) as guest, servant(lab, 1000) as sender, ThreadPoolExecutor(1) as other:
        guest.do(UDP + "d = udp(7701)")
        sender.do(UDP + "s = udp(0)")
        for source, to in ((HOME, "n2"), ("n2", "home")):
            faults.set(source, "after_freeze", "hang")
            move = other.submit(migrate, lab, guest.pid, to)
            faults.wait(source, "after_freeze")
            sender.do("for word in b'one', b'two': s.sendto(word, ('127.0.0.1', 7701))")
            if source == HOME:
                sender.do(f"s.sendto(b'all', ('{everybody}', 7701))")
            lab.run(HOME, "nft 'add table ip other; add chain ip other in { type filter hook input priority 0; }'", check=True)
            lab.run(HOME, "nft delete table ip other", check=True)
            sender.do("s.sendto(b'three', ('127.0.0.1', 7701))")
            faults.clear(source, "after_freeze")
            move.result()
            sender.do("s.sendto(b'end', ('127.0.0.1', 7701))")
            assert guest.ask("until_end(d)") == [b"one", b"two", b"three"]
        (reason,) = told(lab, guest.pid)
        assert "1 UDP packet(s) for port 7701 are lost" in reason
        assert guest.end() == os.EX_IOERR


def test_more_datagrams_than_home_queues_during_a_move_are_reported(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab, 1000) as guest, servant(lab, 1000) as sender, ThreadPoolExecutor(1) as other:
        guest.do(UDP + "d = udp(7708)")
        sender.do(UDP + "s = udp(0)")
        faults.set(HOME, "after_freeze", "hang")
        move = other.submit(migrate, lab, guest.pid, "n2")
        faults.wait(HOME, "after_freeze")
        sender.do("for _ in range(17000): s.sendto(b'x', ('127.0.0.1', 7708))")
        faults.clear(HOME, "after_freeze")
        move.result()
        assert guest.end() == 0 and "packets for it, because too many were waiting" in guest.last_words()


def test_an_icmp_error_during_the_freeze_at_home_arrives(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab, 1000) as guest, servant(lab, 0) as router, ThreadPoolExecutor(1) as other:
        guest.do(UDP + "d = udp(7710); d.connect(('127.0.0.1', 7711))")
        router.do(UDP + UNREACHABLE)
        faults.set(HOME, "after_dump", "hang")
        move = other.submit(migrate, lab, guest.pid, "n2")
        faults.wait(HOME, "after_dump")
        router.do("unreachable(7710, 7711)")
        faults.clear(HOME, "after_dump")
        move.result()
        assert guest.ask("bool(select.select([d], [], [], 30)[0]), d.getsockopt(1, socket.SO_ERROR)") == (True, errno.ECONNREFUSED)


def test_a_guest_can_send_from_its_port_before_home_knows_that_it_runs(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab, 1000) as guest, servant(lab, 1000) as peer, ThreadPoolExecutor(1) as other:
        peer.do(UDP + "d = udp(7713)")
        guest.do(UDP + "s = udp(7712); signal.signal(signal.SIGUSR1, lambda *_: s.sendto(b'early', ('127.0.0.1', 7713)))")
        guest.do("ctypes.CDLL(None).prctl(15, b'early-sender')")  # PR_SET_NAME
        faults.set("n2", "after_go", "hang")
        move = other.submit(migrate, lab, guest.pid, "n2")
        faults.wait("n2", "after_go")
        lab.run("n2", "kill -USR1 $(grep -lsx early-sender /proc/[0-9]*/comm | cut -d/ -f3)", check=True)
        got = peer.ask("select.select([d], [], [], 30)[0] and d.recv(9)")
        faults.clear("n2", "after_go")
        move.result()
        assert got == b"early"


def test_a_broadcast_reaches_all_who_share_the_port(lab: LabUnderTest) -> None:
    """The kernel prefers the socket that was bound last: that is the guest's at one port, and home's at the other."""
    everybody = f"{lab.lab.node(HOME).addr.rpartition('.')[0]}.255"
    with servant(lab, 1000) as guest, servant(lab, 1000) as at_home:
        guest.do(UDP + "first = udp(7702, socket.SO_REUSEADDR)")
        at_home.do(UDP + "s, first, second = udp(0), udp(7702, socket.SO_REUSEADDR), udp(7703, socket.SO_REUSEADDR)")
        guest.do("second = udp(7703, socket.SO_REUSEADDR)")
        migrate(lab, guest.pid, "n2")
        at_home.do(f"[s.sendto(word, ('{everybody}', port)) for port in (7702, 7703) for word in (b'one', b'two', b'end')]")
        for who in (guest, at_home):
            who.do("first.settimeout(60); second.settimeout(60)")
            assert who.ask("until_end(first), until_end(second)") == ([b"one", b"two"],) * 2


def test_the_loss_of_a_reuseport_program_is_reported(lab: LabUnderTest) -> None:
    with servant(lab, 1000) as guest:
        guest.do(UDP + "plain, at_home = [udp(7704, socket.SO_REUSEPORT) for _ in range(2)], steered(7705)")
        migrate(lab, guest.pid, "n2")
        guest.do("on_host = steered(7706)")
        migrate(lab, guest.pid, "n3")
        lab.wait_for(lambda: len(told(lab, guest.pid)) > 1, "both are reported")
        assert [reason.partition(" port ")[2][:4] for reason in told(lab, guest.pid)] == ["7705", "7706"]
        assert guest.end() == 0 and all(reason in guest.last_words() for reason in told(lab, guest.pid))


def test_a_reuseport_program_on_a_port_that_home_shares_is_reported_and_stays(lab: LabUnderTest) -> None:
    with servant(lab, 1000) as guest, servant(lab, 1000) as at_home:
        at_home.do(UDP + "group = steered(7707)")
        guest.do(UDP + "own = udp(7707, socket.SO_REUSEPORT)")
        migrate(lab, guest.pid, "n2")
        assert guest.end() == 0
        (reason,) = told(lab, guest.pid)
        assert "port 7707 cannot choose between" in reason and reason in guest.last_words()
        at_home.do("group[0].setsockopt(socket.SOL_SOCKET, 68, 0)")  # SO_DETACH_REUSEPORT_BPF fails without a program


@pytest.mark.parametrize("has_program", [True, False])
def test_a_reuseport_program_that_a_restart_loses_is_reported(lab: LabUnderTest, has_program: bool) -> None:
    group = "steered(7709)" if has_program else "[udp(7709, socket.SO_REUSEPORT) for _ in range(2)]"
    program = f"import os, socket\n{UDP}\ngroup = {group}\nos.system('touch at-a; until [ -e go-a ]; do sleep 0.1; done')"
    job = Script(lab, f"steered-{has_program}", f"python3 -Sc {shlex.quote(program)}; touch result done", "-N", "n2")
    job.at("a")
    job.save()
    assert not told(lab, job.pid)
    job.kill_host()
    lab.wait_for(lambda: lab.events(HOME, kind="recover", pid=job.pid), "it is restarted")
    job.go("a")
    job.result()
    assert ["port 7709 is lost in a restart" in reason for reason in told(lab, job.pid)] == [True] * has_program


def test_a_datagram_does_not_reserve_the_port_of_a_guest_that_is_coming_home(lab: LabUnderTest, faults: Faults) -> None:
    """The port is bound during the move, so home first hears of it from the datagram."""
    with servant(lab, 1000) as guest, ThreadPoolExecutor(1) as other:
        guest.do(UDP + "bound = [udp(7714)]; signal.signal(signal.SIGUSR1, lambda *_: bound.append(udp(7715)))")
        guest.do("ctypes.CDLL(None).prctl(15, b'late-binder')")  # PR_SET_NAME
        guest.move("n2")
        faults.set("n2", "at_gate", "hang")
        faults.set(HOME, "before_criu", "hang")
        move = other.submit(migrate, lab, guest.pid, "home")
        faults.wait("n2", "at_gate")
        there = lab.run("n2", ["pgrep", "-x", "late-binder"], check=True).stdout.strip()
        lab.run("n2", f"kill -USR1 {there}; until grep -q :{7715:04X} /proc/{there}/net/udp; do sleep 0.02; done", check=True)
        faults.clear("n2", "at_gate")
        faults.wait(HOME, "before_criu")
        lab.run(HOME, "printf early > /dev/udp/127.0.0.1/7715", check=True)
        is_handled = f"ss -Huln sport 7715 | grep -q . || grep -q 'port 7715 wait for the restore' /run/mig/log/agent-{guest.pid}.log"
        lab.wait_for(lambda: lab.run(HOME, is_handled).returncode == 0, "the keeper has answered")
        faults.clear(HOME, "before_criu")
        move.result()
        assert guest.ask("select.select(bound, [], [], 30)[0] and bound[1].recv(9)") == b"early"


BINDS_LATER = f"""
def bind_later():
    global d
    d = udp(int(kept.recv(9)))
    d.settimeout({PATIENCE})
(binder := threading.Thread(target=bind_later, daemon=True)).start()
"""
QUEUES = "/proc/1/net/netfilter/nfnetlink_queue"


def send_to_a_new_port(lab: LabUnderTest, sender: Servant, guest: Servant, kept: int, port: int, times: int = 1) -> None:
    """Have a guest on n2, whose keeper is stalled, bind ``port``. Return when two datagrams for it wait at home for a keeper's answer."""
    table = lab.path("n2", f"/proc/{pid_on(lab, 'n2', guest.pid)}/net/udp")
    sender.do(f"s.sendto(b'{port}', ('127.0.0.1', {kept}))")
    lab.wait_for(lambda: f":{port:04X} " in table.read_text(), "it has bound the port")
    sender.do(f"for word in b'one', b'two': s.sendto(word * {times}, ('127.0.0.1', {port}))")
    lab.wait_for(lambda: "2" in [line.split()[2] for line in lab.path(HOME, QUEUES).read_text().splitlines()], "they are queued")


def test_first_datagrams_outlive_the_removal_of_a_chain(lab: LabUnderTest) -> None:
    with servant(lab, 1000) as guest, servant(lab, 1000) as sender:
        guest.do(UDP + "kept = udp(7711)" + BINDS_LATER)
        sender.do(UDP + "s = udp(0)")
        guest.move("n2")
        with stalled(lab, "n2", row(lab, "n2", guest.pid)["helper"]):
            send_to_a_new_port(lab, sender, guest, 7711, 7712)
            lab.run(HOME, "nft 'add table ip other; add chain ip other in { type filter hook input priority 0; }'", check=True)
            lab.run(HOME, "nft delete table ip other", check=True)
        assert guest.ask("binder.join(), d.recv(9), d.recv(9)") == (None, b"one", b"two")
        assert (guest.end(), told(lab, guest.pid)) == (0, [])


@pytest.mark.parametrize("order", [1, -1])
def test_first_datagrams_outlive_another_guest(lab: LabUnderTest, order: int) -> None:
    """Each guest's agent is asked in turn, so they wait in the queue of the one or of the other."""
    with servant(lab, 1000) as guest, servant(lab, 1000) as other, servant(lab, 1000) as sender:
        sender.do(UDP + "s = udp(0)")
        for s, port in [(guest, 7713), (other, 7714)][::order]:
            s.do(UDP + f"kept = udp({port})" + BINDS_LATER)
            s.move("n2")
        with stalled(lab, "n2", row(lab, "n2", guest.pid)["helper"]), stalled(lab, "n2", keeper := row(lab, "n2", other.pid)["helper"]):
            send_to_a_new_port(lab, sender, guest, 7713, 7715)
            queues = lab.path(HOME, QUEUES).read_text().count("\n")
            lab.signal("n2", keeper, signal.SIGKILL)
            lab.wait_for(lambda: lab.path(HOME, QUEUES).read_text().count("\n") <= queues // 2, "the other's queues are gone")
        assert guest.ask("binder.join(), d.recv(9), d.recv(9)") == (None, b"one", b"two")


@pytest.mark.parametrize("order", [1, -1])
def test_first_datagrams_that_cannot_be_replaced_are_reported_from_any_queue(lab: LabUnderTest, order: int) -> None:
    port = 7720 + order
    with servant(lab, 1000) as guest, servant(lab, 1000) as other, servant(lab, 1000) as sender:
        sender.do(UDP + "s = udp(0); s.setsockopt(socket.SOL_UDP, 103, 4)")  # UDP_SEGMENT
        for s, kept in [(guest, 7716), (other, 7717)][::order]:
            s.do(UDP + f"kept = udp({kept})" + BINDS_LATER)
            s.move("n2")
        with stalled(lab, "n2", row(lab, "n2", guest.pid)["helper"]), stalled(lab, "n2", row(lab, "n2", other.pid)["helper"]):
            send_to_a_new_port(lab, sender, guest, 7716, port, times=2)
            lab.run(HOME, "nft 'add table ip other; add chain ip other in { type filter hook input priority 0; }'", check=True)
            lab.run(HOME, "nft delete table ip other", check=True)
        lab.wait_for(lambda: f":{port:04X} " in lab.path(HOME, "/proc/1/net/udp").read_text(), "the port is reserved")
        assert (other.end(), guest.end()) == (0, 74)
        assert f"for port {port} are lost" in guest.last_words()
