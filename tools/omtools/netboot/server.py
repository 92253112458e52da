"""``mosctl netboot serve``: runs dnsmasq and the HTTP server on one network card until it is ended."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import socket
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import BinaryIO

from omdiscd.requests.invitations import clock

from mig import eventloop
from mig.errors import MigError, NoDaemon
from mig.trust import keys
from omtools.client import Client
from omtools.netboot import boot_files, dhcp, http_server, image, store
from omtools.netboot.card import Card
from omtools.netboot.http_server import HttpServer, Settings

_CAPABILITIES = "+net_bind_service,+net_raw,+net_admin"
_AS_NOBODY = (
    "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", f"--inh-caps={_CAPABILITIES}", f"--ambient-caps={_CAPABILITIES}",
    "--pdeathsig=KILL",
)  # fmt: skip
"""The prefix of dnsmasq's command. If dnsmasq changed its user itself, the kernel would clear the signal that ends it with this process."""
_DNSMASQ_READY = "TFTP root is"
"""Part of the last line that dnsmasq logs at its start, when its sockets are bound."""


def serve(settings: Settings, report: Callable[[str, str], None]) -> None:
    """Serve until SIGINT or SIGTERM. ``report`` takes a MAC address ("" for the server itself) and an event. Raises :class:`MigError`."""
    dnsmasq = shutil.which("dnsmasq", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
    if dnsmasq is None:
        raise MigError("serving needs dnsmasq, which is not installed", hint="apt-get install dnsmasq-base")
    card = settings.card
    with contextlib.ExitStack() as stack:
        files = {name: stack.enter_context(_open(name)) for name in image.FILES}  # open files outlast a new build
        _check_pool()
        for port in dhcp.PORTS:  # dnsmasq would share a port with another server, and each would get a part of the requests
            card.bind(socket.SOCK_DGRAM, "", port, reuse=False, hint="end it, or serve from another node of that network").close()
        listener = stack.enter_context(card.bind(socket.SOCK_STREAM, card.addr, settings.port, reuse=True, hint="--port selects another"))
        broadcasts = stack.enter_context(card.bind(socket.SOCK_DGRAM, "255.255.255.255", dhcp.SERVER_PORT, reuse=True, hint="end it"))
        tftp = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mig-netboot-", dir="/run")))
        for name in (image.BIOS_LOADER, image.UEFI_LOADER):
            (tftp / name).write_bytes(files[name].read())
        (tftp / dhcp.SCRIPT).write_text(boot_files.entry_script(settings.server))
        for path in (tftp, *tftp.iterdir()):
            path.chmod(0o755 if path.is_dir() else 0o644)  # dnsmasq reads as nobody
        command = [*_AS_NOBODY, dnsmasq, *dhcp.dnsmasq_options(card, tftp)]
        with contextlib.suppress(asyncio.CancelledError):
            eventloop.run(_run(HttpServer(settings, files, report), listener, broadcasts, _run_dnsmasq(command, card, report)))


def _open(name: str) -> BinaryIO:
    try:
        return open(image.DIRECTORY / name, "rb")
    except OSError as e:
        raise MigError(f"there is no usable boot image: {e.filename}: {e.strerror}", hint="mosctl netboot build makes one") from e


def _check_pool() -> None:
    """Raise :class:`MigError` now for what would fail every boot."""
    if not keys.load():
        raise NoDaemon("this machine is in no pool that others could join", hint="mosctl invite creates one")
    with Client() as client, store.machines():
        client.call("invitations")


async def _run(http: HttpServer, listener: socket.socket, broadcasts: socket.socket, dnsmasq: Awaitable[None]) -> None:
    """Serve HTTP and watch for PXE broadcasts while ``dnsmasq`` runs. A signal cancels it."""

    def read_broadcast() -> None:
        with contextlib.suppress(BlockingIOError):  # the datagram had a bad checksum
            if mac := dhcp.pxe_client(*broadcasts.recvfrom(2048)):
                http.boots.add(mac, clock())

    loop, task = asyncio.get_running_loop(), asyncio.ensure_future(dnsmasq)
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, task.cancel)
    broadcasts.setblocking(False)
    loop.add_reader(broadcasts, read_broadcast)
    with contextlib.closing(await asyncio.start_server(http.handle, sock=listener, limit=http_server.MAX_REQUEST, backlog=1024)):
        await task


async def _run_dnsmasq(command: list[str], card: Card, report: Callable[[str, str], None]) -> None:
    """Run dnsmasq until cancelled, and report when it is ready. Raises :class:`MigError` with its last lines if it exits."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stderr=pipe, env={**os.environ, "LC_ALL": "C"}, start_new_session=True)
    assert process.stderr
    last: list[str] = []
    try:
        async for raw in process.stderr:
            last = [*last[-2:], raw.decode(errors="replace").strip()]
            if _DNSMASQ_READY in last[-1]:
                report("", f"serving on {card.name} ({card.network}); a DHCP server there must assign the addresses")
    except BaseException:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        raise
    finally:
        await process.wait()
    raise MigError(f"dnsmasq has exited with status {process.returncode}; no machine can boot now", reasons=list(filter(None, last)))
