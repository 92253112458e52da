"""The actions of ``mosctl netboot``: they check their arguments and print the results."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

from omdiscd.requests.invitations import clock

from mig import config
from mig.errors import BadInput, MigError, NoDaemon, NotPermitted
from omtools import output
from omtools.client import Client
from omtools.netboot import access, image, server, store
from omtools.netboot.card import Card
from omtools.netboot.http_server import Settings
from omtools.setup.base import SetupError

if TYPE_CHECKING:
    import argparse

_PORT = 7232
_MAX_WINDOW_MINUTES = 24 * 60
_OPTIONS = {"include": "build", "mirror": "build", "config": "serve", "append": "serve", "port": "serve"}
_ARGUMENTS = {"serve": " CARD", "window": " MINUTES", "accept": " MAC...|all", "reject": " MAC...|all"}
_COLUMNS: tuple[output.Column, ...] = (
    ("MAC", "<", lambda m: str(m["mac"])),
    ("NAME", "<", lambda m: str(m["name"])),
    ("STATE", "<", lambda m: str(m["state"])),
    ("IN POOL", "<", lambda m: str(m["in_pool"] or "-")),
)


def run(a: argparse.Namespace) -> None:
    """Run the action that the parsed arguments name. Raises :class:`MigError`."""
    wanted = _ARGUMENTS.get(a.action, "")
    if bool(a.words) != bool(wanted) or (len(a.words) > 1 and "..." not in wanted):
        raise BadInput(f"usage: mosctl netboot {a.action}{wanted}")
    for option, action in _OPTIONS.items():
        if getattr(a, option) is not None and a.action != action:
            raise BadInput(f"--{option} belongs to mosctl netboot {action}")
    if os.geteuid() != 0:
        raise NotPermitted("only root may use mosctl netboot")
    {"build": _build, "serve": _serve, "list": _list, "accept": _decide, "reject": _decide, "window": _window}[a.action](a)


def _build(a: argparse.Namespace) -> None:
    os.umask(0o022)
    try:
        image.build(list(filter(None, (a.include or "").split(","))), a.mirror or "")
    except SetupError as e:
        first, *more = str(e).splitlines()
        raise MigError(f"no image was built: {first}", reasons=[line.strip() for line in more], hint=e.hint) from e
    except OSError as e:
        raise MigError(f"no image was built: {e}") from e
    size = sum((image.DIRECTORY / name).stat().st_size for name in image.FILES)
    if a.json:
        output.print_json({"directory": str(image.DIRECTORY), "bytes": size})
    else:
        print(f"{image.DIRECTORY}: {output.size(size)}; mosctl netboot serve CARD offers it")


def _serve(a: argparse.Namespace) -> None:
    def report(mac: str, event: str) -> None:
        if a.json:
            output.print_json({"time": time.time(), "mac": mac, "event": event}, line=True)
        else:
            print(output.plain(f"{mac} {event}".strip()), flush=True)

    port, arguments = _PORT if a.port is None else a.port, a.append or ""
    if not 0 < port < 1 << 16:
        raise BadInput(f"--port {port}: must be between 1 and 65535")
    if not (arguments.isascii() and arguments.isprintable()):
        raise BadInput("--append: must be one line of ASCII text")
    server.serve(Settings(Card.find(a.words[0]), port, arguments, _node_config(a.config) if a.config else ""), report)


def _node_config(file: Path) -> str:
    """Return the text of a configuration that all machines can share. Raises :class:`BadInput`."""
    if not file.is_file():
        raise BadInput(f"--config {file}: there is no such file")
    parsed = config.load(file)
    if own := [key for key in ("id", "name", "addr") if getattr(parsed, key)]:
        raise BadInput(f"{file} sets {' and '.join(own)}, which must differ between the machines", hint="leave it out")
    return file.read_text()


def _list(a: argparse.Namespace) -> None:
    with store.machines() as known:
        states, window_s = known.states(clock()), max(0.0, known.window_ends - clock())
    try:
        with Client() as client:
            pool = {n["name"]: n["state"] for n in client.call("status")["nodes"]}
    except NoDaemon:
        pool = {}
    names = {mac: access.node_name(mac) for mac in states}
    rows = [{"mac": mac, "name": name, "state": states[mac], "in_pool": pool.get(name)} for mac, name in names.items()]
    if a.json:
        output.print_json({"machines": rows, "window_s": round(window_s)})
        return
    output.table(rows, _COLUMNS) if rows else print("no machine is known")
    if window_s:
        print(f"every new machine is accepted for {window_s / 60:.0f} more minutes")


def _decide(a: argparse.Namespace) -> None:
    state: access.State = "accepted" if a.action == "accept" else "rejected"
    with store.machines() as known:
        waiting = [mac for mac, now in known.states(clock()).items() if now == "waiting"]
        macs = waiting if a.words == ["all"] else [access.parse_mac(word) for word in a.words]
        for mac in macs:
            known.decide(mac, state)
    if a.json:
        output.print_json({state: macs})
    else:
        print(f"{state}: {', '.join(macs)}" if macs else "no machine is waiting")


def _window(a: argparse.Namespace) -> None:
    (text,) = a.words
    if not (text.isascii() and text.isdigit() and len(text) < 9 and int(text) <= _MAX_WINDOW_MINUTES):
        raise BadInput(f"a window lasts 1 to {_MAX_WINDOW_MINUTES} minutes, not {text!r}", hint="0 closes it")
    minutes = int(text)
    with store.machines() as known:
        known.window_ends = clock() + minutes * 60
    if a.json:
        output.print_json({"window_s": minutes * 60})
    else:
        print(f"every new machine is accepted for {minutes} minutes" if minutes else "new machines wait until they are accepted")
