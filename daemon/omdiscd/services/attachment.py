"""Attaches a service address to this node: a device that holds it, the ARP settings, and keepalived, which elects the front.

The device and the multicast membership end with their descriptors, and keepalived with omdiscd, so a crash leaves none of them behind.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import ipaddress
import json
import os
import shutil
import signal
import socket
import struct
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from mig import paths
from mig.errors import MigError
from mig.service_config import Service, router_id
from omdiscd.services.rules import ALL_NODES

_PATH = "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin"
_TUNSETIFF, _IFF_TUN_NO_PI = 0x400454CA, 0x1001
_SOL_PACKET, _PACKET_ADD_MEMBERSHIP = 263, 1
_ARP = {"arp_ignore": 1, "arp_announce": 2}
"""The lowest values with which an interface neither answers nor sends ARP for the addresses of other devices."""
_RESOLVE_S, _STOP_S = 0.3, 5.0


class Interface(NamedTuple):
    """The Ethernet interface on which a service's clients arrive."""

    name: str
    mac: str


async def _ip(*args: str) -> Any:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(shutil.which("ip", path=_PATH) or "ip", "-json", *args, stdout=pipe, stderr=pipe)
    output, error = await process.communicate()
    if process.returncode:
        raise MigError(f"ip {' '.join(args)} failed: {error.decode(errors='replace').strip()}")
    return json.loads(output or "[]")


async def find_interface(service: Service) -> Interface:
    """Return the interface for ``service``, after checking that this node can have it. Raises :class:`MigError` with a remedy."""
    if not shutil.which("keepalived", path=_PATH):
        raise MigError("keepalived is not installed", hint="apt install keepalived")
    address, subnets, found = ipaddress.ip_address(service.address), [], []
    for link in await _ip("address"):
        own = [ipaddress.ip_interface(f"{a['local']}/{a['prefixlen']}") for a in link["addr_info"]]
        for a in own:
            is_ours = a.network.num_addresses == 1 and link["link_type"] != "loopback"  # set by us, or by keepalived
            if not is_ours and address in (a.ip, *((a.network[0], a.network[-1]) if a.version == 4 else ())):
                raise MigError(f"{address} is in use on {link['ifname']} as part of {a}", hint="choose a free address of that subnet")
        if link["link_type"] == "ether":
            near = [a.network for a in own if a.version == address.version and a.network.num_addresses > 1 and not a.is_link_local]
            subnets += near
            if link["ifname"] == service.interface or (not service.interface and any(address in subnet for subnet in near)):
                found.append(Interface(link["ifname"], link["address"]))
    if found:
        return found[0]
    if service.interface:
        raise MigError(f"there is no Ethernet interface {service.interface}", hint="see: ip link")
    remedy = f"choose a free address in {subnets[0]}, or name the interface" if subnets else "name the interface"
    raise MigError(f"{address} is in no subnet of this node", hint=remedy)


async def resolve(service: Service, interface: Interface) -> str:
    """Return the MAC address of the machine that answers for the service's address now, or "" if none does."""
    entry = service.address, "dev", interface.name
    await _ip("neighbour", "flush", "to", *entry)
    await _ip("neighbour", "replace", *entry, "use")
    await asyncio.sleep(_RESOLVE_S)
    found = await _ip("neighbour", "show", "to", *entry)
    await _ip("neighbour", "flush", "to", *entry)
    return next((str(n["lladdr"]) for n in found if "lladdr" in n), "")


@contextlib.asynccontextmanager
async def attach(service: Service, interface: Interface) -> AsyncIterator[None]:
    """Make the address local without announcing it, and receive flooded frames. Raises :class:`MigError` or ``OSError``.

    The address is not put on ``lo``, because a guest's cell gets only the addresses of other devices.
    """
    for setting, least in () if service.is_ipv6 else _ARP.items():
        file = Path("/proc/sys/net/ipv4/conf", interface.name, setting)
        if int(file.read_text()) < least:
            file.write_text(str(least))
    device = f"migs{service.key:08x}"
    with open("/dev/net/tun", "r+b", buffering=0) as tun, socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as member:
        fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", device.encode(), _IFF_TUN_NO_PI))
        group = struct.pack("iHH8s", socket.if_nametoindex(interface.name), 0, 6, bytes.fromhex(ALL_NODES.replace(":", "")))
        member.setsockopt(_SOL_PACKET, _PACKET_ADD_MEMBERSHIP, group)
        await _ip("link", "set", device, "multicast", "off", "up")
        # a deprecated IPv6 address is not chosen as the source of this node's own connections
        await _ip("address", "add", service.address, "dev", device, *(("nodad", "preferred_lft", "0") if service.is_ipv6 else ()))
        yield


class Election:
    """This node's keepalived for one service. ``priority`` is its VRRP priority; the PID is kept in ``helpers``."""

    def __init__(self, service: Service, interface: Interface, priority: int, helpers: set[int]) -> None:
        self._service, self._interface, self._priority, self._helpers = service, interface, priority, helpers
        self._directory = paths.RUN / "services" / service.name
        self._process: asyncio.subprocess.Process | None = None

    def is_front(self) -> bool:
        """Return whether keepalived has put the address on the interface."""
        return any(a.address == self._service.address for a in psutil.net_if_addrs().get(self._interface.name, ()))

    async def stand(self) -> None:
        """Take part in the election. Raises :class:`MigError` if keepalived has exited."""
        log = self._directory / "keepalived.log"
        if self._process is not None:
            if self._process.returncode is not None:
                raise MigError(f"keepalived has exited with status {self._process.returncode}", hint=f"see {log}")
            return
        await self.resign()
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (config := self._directory / "keepalived.conf").write_text(self._config())
        with log.open("wb") as output:
            self._process = await asyncio.create_subprocess_exec(
                "setpriv", "--pdeathsig", "TERM", "keepalived", "--dont-fork", "--log-console", "--no-syslog", "--vrrp",
                f"--use-file={config}", f"--pid={self._directory}/main.pid", f"--vrrp_pid={self._directory}/vrrp.pid",
                stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output, env={"PATH": _PATH}, cwd="/", start_new_session=True,
            )  # fmt: skip
        self._helpers.add(self._process.pid)

    async def resign(self) -> None:
        """Leave the election. A front hands over at once."""
        if (process := self._process) is not None:
            with contextlib.suppress(ProcessLookupError, TimeoutError):
                process.terminate()
                await asyncio.wait_for(process.wait(), _STOP_S)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            self._helpers.discard(process.pid)
            self._process = None
        if self.is_front():  # keepalived was killed
            await _ip("address", "del", f"{self._service.address}/{128 if self._service.is_ipv6 else 32}", "dev", self._interface.name)

    def _config(self) -> str:
        return f"""global_defs {{
    vrrp_version 3
}}
vrrp_instance service {{
    interface {self._interface.name}
    virtual_router_id {router_id(self._service)}
    state BACKUP
    nopreempt
    priority {self._priority}
    advert_int 0.25
    garp_master_delay 1
    virtual_ipaddress {{
        {self._service.address}{"/128 preferred_lft 0" if self._service.is_ipv6 else "/32"}
    }}
}}
"""
