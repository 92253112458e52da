"""Firmware for tests of the boot server. Each input line is a JSON list of a function and its arguments; the result is printed.

Run it only in a network namespace of the test's own.
"""

from __future__ import annotations

import http.client
import json
import socket
import struct
import sys
from typing import Any

_PATIENCE = 180.0


def dhcp_packet(mac: str, options: dict[int, bytes], addr: str = "0.0.0.0") -> bytes:
    """Return a DHCP request that asks for a broadcast answer."""
    head = struct.pack("!4BIHH4s12x16s192x", 1, 1, 6, 0, 7, 0, 0x8000, socket.inet_aton(addr), bytes.fromhex(mac.replace(":", "")))
    return head + b"\x63\x82\x53\x63" + b"".join(bytes([code, len(value)]) + value for code, value in options.items()) + b"\xff"


def unpack(archive: bytes) -> dict[str, tuple[int, str]]:
    """Return the mode and text of each entry of a "newc" archive, by name."""
    files, at = {}, 0
    while True:
        assert archive[at : at + 6] == b"070701"
        fields = [int(archive[i : i + 8], 16) for i in range(at + 6, at + 110, 8)]
        name, data = archive[at + 110 : at + 109 + fields[11]].decode(), at + 110 + fields[11] + 3 & ~3
        if name == "TRAILER!!!":
            return files
        files[name], at = (fields[1], archive[data : data + fields[6]].decode()), data + fields[6] + 3 & ~3


def _options(kind: int, arch: int, ipxe: bool) -> dict[int, bytes]:
    return {53: bytes([kind]), 60: b"PXEClient:Arch:%05d" % arch, 93: struct.pack("!H", arch), **({77: b"iPXE"} if ipxe else {})}


def _mac(card: str) -> str:
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as s:
        s.bind((card, 0))
        return str(s.getsockname()[4].hex(":"))


def broadcast(card: str) -> None:
    """Send a PXE DHCPDISCOVER from 0.0.0.0, which takes a packet socket."""
    data = dhcp_packet(_mac(card), _options(1, 0, False))
    ip = struct.pack("!BBHIBBH4s4s", 0x45, 0, 28 + len(data), 0, 64, socket.IPPROTO_UDP, 0, bytes(4), b"\xff" * 4)
    checksum = struct.pack("!H", -sum(struct.unpack("!10H", ip)) % 0xFFFF)
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as s:
        s.sendto(ip[:10] + checksum + ip[12:] + struct.pack("!4H", 68, 67, 8 + len(data), 0) + data, (card, 0x0800, 0, 0, b"\xff" * 6))


def _udp(port: int) -> socket.socket:
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    s.settimeout(_PATIENCE)
    s.bind(("", port))
    return s


def discover(*cards: str) -> dict[str, str]:
    """Broadcast on each card in turn, and return the first offer's client, assigned address and server."""
    with _udp(68) as s:
        for card in cards:
            broadcast(card)
        offer, (server, _) = s.recvfrom(2048)
    return {"mac": offer[28:34].hex(":"), "assigned": socket.inet_ntoa(offer[16:20]), "server": server}


def boot_file(card: str, addr: str, server: str, arch: int, ipxe: bool) -> str:
    """Ask the PXE boot server for the name of the file to load."""
    item = {43: b"\x47\x04\x80" + bytes([3 * ipxe]) + b"\0\0\xff"} if arch == 0 else {}  # BIOS selects from a menu, UEFI does not
    with _udp(68) as s:
        s.sendto(dhcp_packet(_mac(card), _options(3, arch, ipxe) | item, addr), (server, 4011))
        return s.recv(2048)[108:236].rstrip(b"\0").decode()


def tftp(server: str, name: str) -> str:
    """Return a file of less than 512 bytes."""
    with _udp(0) as s:
        s.sendto(b"\0\1" + name.encode() + b"\0octet\0", (server, 69))
        block, peer = s.recvfrom(1024)
        s.sendto(b"\0\4\0\1", peer)
    return block[4:].decode()


def get(server: str, path: str) -> tuple[int, str]:
    """Return the status and body of an HTTP request, or errno and "" if it cannot connect."""
    connection = http.client.HTTPConnection(server, 7232, timeout=_PATIENCE)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode("latin-1")
    except ConnectionRefusedError as e:
        return e.errno or 0, ""
    finally:
        connection.close()


if __name__ == "__main__":
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        value: Any = globals()[name](*arguments)
        print(json.dumps(value), flush=True)
