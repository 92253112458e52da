"""One address for a service on three nodes, with keepalived and nftables; n4 is the client."""

from __future__ import annotations

import json
import signal

import pytest

from tests.support.lab.helpers import GUESTS, migrate

SERVERS = ("n1", "n2", "n3")
PEER = ["python3", "-S", f"{GUESTS}/service_peer.py"]


class Pool:
    def __init__(self, lab, *, ipv6=False):
        self.lab = lab
        self.address = "fd00:7230::100" if ipv6 else lab.lab.node("n1").addr.rpartition(".")[0] + ".100"
        for n in lab.lab.nodes if ipv6 else ():
            lab.run(n.name, f"ip address add fd00:7230::{n.name[1:]}/64 dev eth0 nodad", check=True)
        for node in SERVERS:
            lab.run(node, ["mosctl", "service", "add", "web", self.address, "8000,8001/udp"], check=True)
        self.servers = {node: lab.spawn(node, [*PEER, "serve", node, self.address]) for node in SERVERS}
        self.client = lab.pty("n4", [*PEER, "ask", self.address])
        self.settle(SERVERS)

    def ask(self, request):
        self.client.sendline(request)
        self.client.expect(r"result (.*?)\r\n")
        return json.loads(self.client.match[1])

    def row(self, node):
        (row,) = self.lab.ask(node, "services")["services"]
        return row

    def settle(self, serving, members=SERVERS):
        """Wait until all members agree on one front and on who gets new connections, and the front's rules do too; return the front."""

        def agreed():
            rows = [self.row(node) for node in members]
            sharing = {frozenset(node for node, share in shares.items() if share) for row in rows for shares in row["shares"].values()}
            fronts = {tuple(row["fronts"]) for row in rows}
            if sharing != {frozenset(serving)} or len(fronts) != 1 or len(front := fronts.pop()) != 1 or front[0] not in members:
                return None
            rules = self.lab.run(front[0], "nft list ruleset | grep numgen").stdout.splitlines()
            macs = [{n.name for n in self.lab.lab.nodes if n.mac in line} for line in rules]
            return front[0] if macs == [set(serving)] * (2 if serving else 0) else None

        return self.lab.wait_for(agreed, f"one front, and shares for {serving}")

    def hold_on_all(self):
        self.lab.wait_for(lambda: set(self.ask("hold 10")) == set(SERVERS), "connections to all nodes")
        return self.ask("hold 0")

    def traces(self, node):
        """What the node has of the service: rules, addresses, devices, multicast groups and processes."""
        shown = self.lab.run(node, "nft list tables; ip address; ip maddress; ps -eo stat,comm | grep -v ^Z").stdout
        return [word for word in ("mig_service", self.address, "migs", "03:6d:69:67", "keepalived") if word in shown]


@pytest.fixture
def lab(own_lab):
    return own_lab("--set", "auto=none", "--set", "speed=1.0", nodes=4)


@pytest.mark.parametrize("ipv6", [pytest.param(False, marks=pytest.mark.thorough), pytest.param(True, marks=pytest.mark.long)])
def test_connections_go_where_a_server_listens_and_outlive_a_drained_front(lab, ipv6):
    pool = Pool(lab, ipv6=ipv6)
    held, front = pool.hold_on_all(), pool.settle(SERVERS)
    assert all(len(nodes) == 1 for size in (10, 5000) for nodes in pool.ask(f"datagrams 10 {size}"))
    assert f"web {pool.address} {front} 8000/tcp" in " ".join(lab.run("n2", "mosctl service", 1000, check=True).stdout.split())
    assert 'openmosix_service_front{service="web"} 1.0' in lab.run(front, "mosctl metrics", check=True).stdout

    lab.run(front, "mosctl block", check=True)
    crashed, last = others = [node for node in SERVERS if node != front]
    lab.wait_for(lambda: pool.settle(others) != front, "another front")
    assert pool.ask("echo") == held
    assert front not in pool.ask("count 30")

    lab.signal(crashed, pool.servers[crashed], signal.SIGKILL)
    pool.settle([last])
    assert set(pool.ask("count 30")) == {last}

    lab.run(last, "mosctl service remove web", check=True)
    assert not pool.traces(last)
    lab.signal(front, lab.daemon_pid(front), signal.SIGKILL)
    lab.wait_for(lambda: not pool.traces(front), "nothing is left of the killed omdiscd's service")


@pytest.mark.long
def test_a_film_plays_on_while_the_front_dies_and_its_server_moves(lab, record_property):
    pool = Pool(lab)
    front = pool.settle(SERVERS)
    moved, other = others = [node for node in SERVERS if node != front]
    lab.wait_for(lambda: {v["node"] for v in pool.ask("watch 4")} == set(SERVERS), "viewers on all nodes")
    held = pool.hold_on_all()

    def play_on():
        before = pool.ask("films")
        lab.wait_for(
            lambda: all(v["frames"] > b["frames"] + 25 for v, b in zip(pool.ask("films"), before, strict=True) if v["node"] != front),
            "the films go on",
        )

    migrate(lab, pool.servers[moved], other, node=moved)
    play_on()
    lab.kill(front)
    play_on()
    lab.run(other, "mosctl expel", check=True)
    play_on()
    lab.wait_for(lambda: all(v["outcome"] == "reset" for v in pool.ask("films") if v["node"] == front), "the dead node's viewers are reset")
    assert pool.ask("echo") == [node if node != front else "reset" for node in held]
    pool.settle([moved], others)
    assert set(pool.ask("count 10")) == {moved}
    survivors = [v for v in pool.ask("films") if v["node"] != front]
    assert {v["outcome"] for v in survivors} == {"plays"}
    record_property("longest gap", gap := max(v["gap"] for v in survivors))
    print(f"the longest gap that a viewer saw: {gap:.2f} s")


@pytest.mark.long
def test_a_firewall_still_holds_and_a_busy_node_gets_few_connections(lab):
    pool = Pool(lab)
    for _ in range(6):
        lab.spawn("n2", ["sh", "-c", "while :; do :; done"])
    lab.wait_for(lambda: all(pool.row(node)["shares"]["8000/tcp"]["n2"] < 0.1 for node in SERVERS), "n2 is known to be busy")
    lab.wait_for(lambda: pool.ask("count 100").count("n2") < 15, "n2 gets few")
    for node in SERVERS:
        rule = "table inet wall { chain in { type filter hook input priority 0; tcp dport 8000 reject with tcp reset; }; }"
        lab.run(node, ["nft", "-f", "-"], input=f"flush ruleset\n{rule}\n", check=True)
    assert set(pool.ask("count 30")) == {"refused"}
    assert all(len(nodes) == 1 for nodes in pool.ask("datagrams 10 10"))


@pytest.mark.long
def test_mistakes_are_refused_in_one_line_and_change_nothing(lab):
    own = lab.lab.node("n1").addr
    free = own.rpartition(".")[0] + ".100"
    for uid, command, said in [
        (0, "add web 192.0.2.1 80", "is in no subnet of this node; choose a free address in"),
        (0, f"add web {own} 80", "is in use on eth0"),
        (0, f"add web {lab.lab.node('n2').addr} 80", "is in use by another machine"),
        (0, f"add web {free} 80 --interface eth9", "there is no Ethernet interface eth9"),
        (0, f"add web {free} 80,http", "a port must be"),
        (0, f"add web {free} 7230", "omdiscd itself uses port 7230"),
        (0, f"add ../web {free} 80", "a service's name must"),
        (0, "remove web", "has no service 'web'"),
        (1000, f"add web {free} 80", "only root"),
    ]:
        r = lab.run("n1", f"mosctl service {command}", uid)
        assert r.returncode and said in r.stderr.splitlines()[0], r
    lab.run("n1", "rm $(which keepalived)", check=True)
    assert "keepalived is not installed; apt install keepalived" in lab.run("n1", f"mosctl service add web {free} 80").stderr
    assert lab.run("n1", "mosctl service --json; nft list tables; ls /etc/mig/omdiscd.toml.d").stdout.split() == ["[]"]
