"""Large segments of a guest leave its home whole, and meet all of home's rules on their way."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, migrate, servant
from tests.support.lab.outsider import Outsider
from tests.support.waiting import some

PORT, SIZE = 7480, 8 << 20
HOME6, OUTSIDER6 = "fd00:48::1", "fd00:48::200"
TAKE = """
import hashlib, socket, sys
with socket.create_server(('::', int(sys.argv[1])), family=socket.AF_INET6, dualstack_ipv6=True) as s:
    print(flush=True)
    print(hashlib.file_digest(s.accept()[0].makefile('rb'), 'sha256').hexdigest())
"""
GIVE = f"""
import hashlib, os, socket
def give(address, port, hops):
    data = os.urandom({SIZE})
    with socket.socket(socket.AF_INET6 if ':' in address else socket.AF_INET) as s:
        s.setsockopt(*((socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS) if ':' in address else (socket.IPPROTO_IP, socket.IP_TTL)), hops)
        s.settimeout(120)
        s.connect((address, port))
        s.sendall(data)
        s.shutdown(socket.SHUT_WR)
        s.recv(1)
    return hashlib.sha256(data).hexdigest()
"""
STRICT = """
table inet strict {{
    counter large {{}}
    chain turn {{ type nat hook output priority -100; tcp dport {port} dnat {family} to {to}; }}
    chain out {{
        type filter hook output priority 0
        meta l4proto != tcp accept
        tcp dport != {real} accept
        {hops} drop
        ct state new tcp flags syn accept
        meta length > 1500 counter name large
        ct state established accept
        drop
    }}
    chain in {{ type filter hook input priority 0; tcp sport {real} ct state != established drop; }}
}}
"""
"""It takes connections to one port to another, and lets nothing pass there but what it knows, with the hop limit that was set."""
CAN = "table ip can { chain c { type route hook output priority 0; meta mark 1 ct zone set 0 dup to ip daddr; }; }"
FORGE = """
import socket, struct, sys
home, to, port, card = socket.inet_aton(sys.argv[1]), socket.inet_aton(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
own = int(open('/proc/sys/net/ipv4/ip_local_port_range').read().split()[0])
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
s.setsockopt(263, 15, 1)  # PACKET_VNET_HDR
for source, its in ((home, 22), (socket.inet_aton('203.0.113.9'), own), (home, own)):
    ip = struct.pack('>BxHHHBBH4s4s', 0x45, 40 + 9000, 0, 0x4000, 64, 6, 0, source, to)
    tcp = struct.pack('>HHIIBBHI', its, port, 1, 1, 0x50, 0x10, 999, 0)
    s.sendto(struct.pack('=BBHHHH', 1, 1, 54, 1000, 34, 16) + struct.pack('>12xH', 0x800) + ip + tcp + bytes(9000), (card, 0x800))
print(own)
"""
FIRST = """
import socket, sys
s = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x800))
print(flush=True)
while (p := s.recv(99))[9] != 6 or int.from_bytes(p[22:24], 'big') != int(sys.argv[1]):
    pass
print(socket.inet_ntoa(p[12:16]), int.from_bytes(p[20:22], 'big'))
"""


@pytest.fixture
def outsider(lab: Any) -> Iterator[Outsider]:
    """Somebody who knows nothing of the pool, and whom n1 reaches by IPv6 too."""
    o = Outsider(lab)
    o.run(["ip", "addr", "add", f"{OUTSIDER6}/64", "dev", "eth0", "nodad"])
    lab.run("n1", f"ip addr add {HOME6}/64 dev eth0 nodad", check=True)
    yield o
    lab.run("n1", f"ip addr del {HOME6}/64 dev eth0; nft delete table inet strict")
    o.end()


@pytest.fixture
def guest(lab: Any, outsider: Outsider) -> Iterator[Servant]:
    """On n2."""
    with servant(lab, 1000) as s:
        s.do(GIVE)
        migrate(lab, s.pid, "n2")
        yield s


@pytest.mark.parametrize(
    ("family", "hops"), some([("ip", 9), ("ip6", 9), ("ip", 255), ("ip6", 255)], ("ip", 9), others=pytest.mark.thorough)
)
def test_a_stream_passes_home_s_firewall_and_nat(lab: Any, outsider: Outsider, guest: Servant, family: str, hops: int) -> None:
    """Where this kernel has the rules for it, in large segments; with the highest hop limit, which they cannot have, in small ones."""
    address, to = (outsider.addr, f"{outsider.addr}:{PORT + 1}") if family == "ip" else (OUTSIDER6, f"[{OUTSIDER6}]:{PORT + 1}")
    other_hops = f"{'ip ttl' if family == 'ip' else 'ip6 hoplimit'} != {hops} meta length > 100"  # its kernel's last word has its own
    lab.run("n1", ["nft", STRICT.format(port=PORT, real=PORT + 1, family=family, to=to, hops=other_hops)], check=True)
    taker = outsider.start(["python3", "-c", TAKE, str(PORT + 1)])
    assert taker.stdout is not None and taker.stdout.readline() == "\n"
    assert guest.ask(f"give({address!r}, {PORT}, {hops})") == taker.communicate()[0].strip()
    seen = json.loads(lab.run("n1", "nft -j list counter inet strict large", check=True).stdout)["nftables"][1]["counter"]
    whole = hops < 255 and lab.run("n1", ["nft", "--check", CAN]).returncode == 0
    assert bool(seen["packets"]) == whole, seen


@pytest.mark.thorough
def test_a_host_sends_them_for_its_guest_only(lab: Any, outsider: Outsider, guest: Servant) -> None:
    """Whatever root does there in the guest's network: the first that arrives is the one from the guest's own address and port."""
    taker = outsider.start(["python3", "-c", TAKE, str(PORT)])
    watcher = outsider.start(["python3", "-c", FIRST, str(PORT + 2)])
    assert taker.stdout is not None and watcher.stdout is not None and taker.stdout.readline() == watcher.stdout.readline() == "\n"
    guest.do(f"give({outsider.addr!r}, {PORT}, 64)")
    there = lab.run("n2", "pgrep -u 1000 -f servant.py", check=True).stdout.split()[0]
    forge = ["nsenter", "-t", there, "-n", "python3", "-S", "-c", FORGE, outsider.home, outsider.addr, str(PORT + 2), "eth0"]
    own = lab.run("n2", forge, check=True).stdout.strip()
    assert watcher.communicate()[0].split() == [outsider.home, own]
