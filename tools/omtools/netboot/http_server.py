"""The boot server's HTTP side: it serves the image, tells each machine whether it may boot, and issues one invitation for each boot."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import BinaryIO

from omdiscd.requests.invitations import clock

from mig.errors import BadInput, MigError
from mig.messages.node_control import Invited
from omtools.client import Client, Lost
from omtools.netboot import access, boot_files, image, store
from omtools.netboot.card import Card

MAX_REQUEST = 4096
_REQUEST_S, _DOWNLOAD_S = 30.0, 3600.0
_MAX_PER_ADDRESS = 8
"""Open connections of one client. A booting machine needs one."""
_INVITATION_S = 1800
"""The lifetime of an invitation. It covers the download of the image while many machines boot at once."""


@dataclass(frozen=True)
class Settings:
    """The choices of ``mosctl netboot serve``."""

    card: Card
    port: int
    kernel_arguments: str
    config: str
    """The text of the nodes' omdiscd.toml."""

    @property
    def server(self) -> str:
        """The HTTP server's ADDR:PORT."""
        return f"{self.card.addr}:{self.port}"


@dataclass(frozen=True)
class _Response:
    """An HTTP response, whose body is ``file`` followed by ``data``."""

    data: bytes = b""
    file: BinaryIO | None = None
    status: HTTPStatus = HTTPStatus.OK


class HttpServer:
    """Answers booting machines. ``files`` are the open files of the image by name; ``report`` takes a MAC address and an event."""

    def __init__(self, settings: Settings, files: Mapping[str, BinaryIO], report: Callable[[str, str], None]) -> None:
        self.boots = access.PxeBoots()
        self._settings, self._files, self._report = settings, files, report
        self._connections: list[str] = []
        self._invitations: dict[str, str] = {}
        """The name of each machine's latest invitation."""

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the one request of a connection."""
        addr = (writer.get_extra_info("peername") or ("",))[0]
        self._connections.append(addr)
        try:
            if self._connections.count(addr) <= _MAX_PER_ADDRESS:
                request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), _REQUEST_S)
                await asyncio.wait_for(_send(writer, await self._respond(request, addr)), _DOWNLOAD_S)
        except (OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
            pass  # the client has gone or is no HTTP client; a booting machine asks again
        finally:
            self._connections.remove(addr)
            writer.close()

    async def _respond(self, request: bytes, addr: str) -> _Response:
        name = request.decode("latin-1").removeprefix("GET /").partition(" ")[0]
        if name in (image.KERNEL, image.ROOT):
            return _Response(file=self._files[name])
        if name == "time":
            return _Response(str(time.time()).encode())
        if name not in ("boot", image.INITRD):
            return _Response(status=HTTPStatus.NOT_FOUND)
        mac = self._settings.card.neighbour(addr)
        try:
            return await (self._boot_script(mac) if name == "boot" else self._initrd(mac))
        except (MigError, Lost) as e:
            self._report(mac, f"cannot boot now: {e}")
            return _Response(status=HTTPStatus.SERVICE_UNAVAILABLE)

    async def _boot_script(self, mac: str) -> _Response:
        if not self.boots.is_booting(mac, clock()):
            return _Response(status=HTTPStatus.FORBIDDEN)
        state, was_waiting = await asyncio.to_thread(_request_boot, mac)
        if state == "rejected":
            self.boots.consume(mac, clock())
            self._report(mac, "is rejected, and boots from its next device")
        elif state == "waiting" and not was_waiting:
            self._report(mac, f"waits: mosctl netboot accept {mac}")
        return _Response(boot_files.boot_script(state, mac, self._settings.server, self._settings.kernel_arguments).encode())

    async def _initrd(self, mac: str) -> _Response:
        """Return the initramfs with a new invitation, if the machine is accepted and has not had one since its PXE broadcast."""
        if not self.boots.consume(mac, clock()) or (await asyncio.to_thread(_request_boot, mac))[0] != "accepted":
            return _Response(status=HTTPStatus.FORBIDDEN)
        invited = await asyncio.to_thread(_invite, self._invitations.pop(mac, ""))
        self._invitations[mac] = invited["name"]
        self._report(mac, f"boots as {access.node_name(mac)} with invitation {invited['name']}")
        settings, initrd = self._settings, self._files[image.INITRD]
        addr = settings.card.addr if settings.card.addr in invited["others"] else invited["addr"]
        address = f"[{addr}]:{invited['port']}" if ":" in addr else f"{addr}:{invited['port']}"
        overlay = boot_files.overlay(mac, settings.server, address, invited["token"], settings.config)
        return _Response(boot_files.padding(_size(initrd)) + overlay, initrd)


def _request_boot(mac: str) -> tuple[access.State, bool]:
    """Record a machine's request. Return its state, and whether it was waiting before."""
    with store.machines() as known:
        was_waiting = known.states(clock()).get(mac) == "waiting"
        return known.request_boot(mac, clock()), was_waiting


def _invite(previous: str) -> Invited:
    """Have omdiscd issue an invitation for one machine, and withdraw the one named ``previous``, which an aborted boot may have left."""
    with Client() as client:
        if previous:
            with contextlib.suppress(BadInput):  # omdiscd has forgotten it
                client.call("withdraw", name=previous)
        invited: Invited = client.call("invite", seconds=_INVITATION_S, uses=1)
    return invited


def _size(file: BinaryIO | None) -> int:
    return os.fstat(file.fileno()).st_size if file else 0


async def _send(writer: asyncio.StreamWriter, response: _Response) -> None:
    status, length = response.status, _size(response.file) + len(response.data)
    writer.write(f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n".encode())
    await writer.drain()
    if response.file and not writer.is_closing():
        await asyncio.get_running_loop().sendfile(writer.transport, response.file, 0, _size(response.file))
    writer.write(response.data)
    await writer.drain()
