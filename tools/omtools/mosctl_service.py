"""``mosctl service``: shows, adds and removes this node's service addresses."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mig import paths
from mig.errors import BadInput, MigError, NotPermitted
from omtools import output

if TYPE_CHECKING:
    import argparse

    from mig.messages.services import ServiceRow

_SETUP_S = 60.0
_COLUMNS: tuple[output.Column, ...] = (
    ("SERVICE", "<", lambda r: str(r["name"])),
    ("ADDRESS", "<", lambda r: str(r["address"])),
    ("FRONT", "<", lambda r: ",".join(r["fronts"]) or "none"),
    ("PORT", ">", lambda r: str(r["port"])),
    ("SHARES", "<", lambda r: "  ".join(f"{node} {share:.0%}" for node, share in r["shares"][r["port"]].items()) or "nobody listens"),
)


def add_verbs(verb: Callable[..., None]) -> None:
    """Register ``service`` through mosctl's ``verb`` function."""
    verb(
        "service", _service, "show, add or remove an address at which several nodes serve as one",
        ("action", {"metavar": "add|remove", "nargs": "?", "choices": ("add", "remove"), "help": "run it on each node that is to serve"}),
        ("name", {"metavar": "NAME", "nargs": "?", "help": "the service's name"}),
        ("address", {"metavar": "ADDRESS", "nargs": "?", "help": "add: a free IPv4 or IPv6 address in the nodes' subnet"}),
        ("ports", {"metavar": "PORT,...", "nargs": "?", "help": "add: the ports, such as 80,443,53/udp"}),
        ("--interface", {"metavar": "NAME", "default": "", "help": "add: the clients' interface (default: that of the address's subnet)"}),
        ("--vrid", {"metavar": "N", "type": int, "default": 0, "help": "add: the VRRP router ID (default: derived from the address)"}),
    )  # fmt: skip


def _call(op: str) -> Any:
    from omtools.client import Client

    with Client() as client:
        return client.call(op)


def _rows() -> list[ServiceRow]:
    return list(_call("services")["services"])


def _service(a: argparse.Namespace) -> int:
    if a.action:
        if not a.name or (not a.ports if a.action == "add" else a.address):
            raise BadInput(f"usage: mosctl service {a.action} NAME{' ADDRESS PORT,...' * (a.action == 'add')}")
        if os.geteuid() != 0:
            raise NotPermitted(f"only root may {a.action} a service")
        _add(a) if a.action == "add" else _remove(a.name)
    rows = _rows()
    if a.json:
        output.print_json(rows)
        return 0
    if rows:
        output.table([{**row, "port": port} for row in rows for port in row["shares"]], _COLUMNS)
    else:
        print("this node has no service")
    for row in rows:
        if row["error"]:
            print(f"{row['name']} is down on this node: {output.plain(row['error'])}")
    return 0


def _drop_in(name: str) -> Path:
    from mig.config_sources import drop_ins

    return drop_ins(paths.CONFIG) / f"service-{name}.toml"


def _add(a: argparse.Namespace) -> None:
    """Write the service's drop-in and wait until the service is up. After a failure the configuration is as it was."""
    from mig import config, service_config

    try:
        (service,) = service_config.parse(
            {a.name: {"address": a.address, "ports": a.ports.split(","), "interface": a.interface, "vrid": a.vrid}}
        )
    except ValueError as e:
        raise BadInput(str(e)) from None
    now = config.load()
    present = now.service
    if service in present:
        return
    if any(s.name == service.name for s in present):
        raise BadInput(f"there is another service {service.name} already", hint=f"first: mosctl service remove {service.name}")
    if mistake := next(service_config.mistakes([*present, service], now.port), ""):
        raise BadInput(mistake.removeprefix("service: "))
    _rows()  # fails before anything is written if omdiscd does not run
    file = _drop_in(service.name)
    file.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    fresh = file.with_name(f".{file.name}")
    fresh.write_text("".join([f"[service.{service.name}]\n", *(f"{k} = {config.toml(v)}\n" for k, v in service.to_table().items())]))
    fresh.chmod(0o644)
    fresh.replace(file)
    try:
        row = _reload_until(service.name, lambda row: bool(row and (row["is_up"] or row["error"])))
        if row and row["error"]:
            raise MigError(f"{service.name} was not added: {row['error']}")
    except BaseException:
        file.unlink()
        _reload_until(service.name, lambda row: row is None)
        raise


def _remove(name: str) -> None:
    from mig import config

    files = [s.file for s in config.load_all().origins("service") if name in s.table["service"]]
    if not files:
        raise BadInput(f"this node has no service {name!r}", hint="see: mosctl service")
    if files != [_drop_in(name)]:
        raise BadInput(f"{name} is configured in {files[0]}", hint="remove its table there, then: mosctl reload")
    files[0].unlink()
    _reload_until(name, lambda row: row is None)


def _reload_until(name: str, is_done: Callable[[ServiceRow | None], bool]) -> ServiceRow | None:
    _call("reload")
    deadline = time.monotonic() + _SETUP_S
    while not is_done(row := next((r for r in _rows() if r["name"] == name), None)):
        if time.monotonic() > deadline:
            raise MigError(f"omdiscd has not applied the change of {name} in {_SETUP_S:g} s", hint="see: journalctl -u omdiscd")
        time.sleep(0.1)
    return row
