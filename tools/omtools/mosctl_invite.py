"""``mosctl invite``: creates a pool if this machine is in none, and prints the command with which other machines join it."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any

from mig import paths
from mig.config import load
from mig.errors import BadInput, MigError, NoDaemon, NotPermitted
from mig.trust import keys
from omtools import output, pool_daemon

if TYPE_CHECKING:
    import argparse

    from mig.messages.node_control import Invited
    from omtools.client import Client

_LONGEST = 24 * 60

COLUMNS: tuple[output.Column, ...] = (
    ("NAME", "<", lambda i: str(i["name"])),
    ("STATE", "<", lambda i: str(i["why_not"] or f"open for {i['left_s'] / 60:.0f} min")),
    ("USES", ">", lambda i: f"{len(i['joined'])} of {i['uses'] or 'any'}"),
    ("JOINED", "<", lambda i: ", ".join(i["joined"])),
)


def invite(a: argparse.Namespace) -> int:
    """Run ``mosctl invite``: create, list or withdraw invitations. Return the exit status."""
    if os.geteuid() != 0:
        raise NotPermitted("only root may invite machines into the pool")
    if a.name is not None and a.action != "withdraw":
        raise BadInput(f"mosctl invite {a.action} takes no name")
    if a.action == "list":
        return _list(_call("invitations")["invitations"], json=a.json)
    if a.action == "withdraw":
        return _withdraw(_call("withdraw", name=a.name or "")["withdrawn"], json=a.json)
    if not 0 < a.minutes <= _LONGEST:
        raise BadInput(f"--minutes {a.minutes}: an invitation is good for 1 to {_LONGEST} minutes")
    if a.uses is not None and a.uses < 1:
        raise BadInput(f"--uses {a.uses}: at least one machine has to join")
    return _make(a.minutes, a.uses or 0, json=a.json)


def _make(minutes: int, uses: int, *, json: bool) -> int:
    made = not keys.load()
    if made:
        from omdiscd.gossip import addresses

        config = load()
        pool_daemon.check_port(config, config.port, config.addr or addresses.default_address())
        keys.write([os.urandom(keys.SIZE)])
        print(f"{paths.KEY}: a new key, so this machine starts a pool", file=sys.stderr)

    def question(client: Client) -> Invited:
        answer: Invited = client.call("invite", seconds=minutes * 60, uses=uses)
        return answer

    try:
        answer: Invited | None = None if made else _call("invite", seconds=minutes * 60, uses=uses)
    except NoDaemon:
        answer = None
    if answer is None:
        if not pool_daemon.reload_or_start():
            raise NoDaemon(
                "omdiscd does not run here, and it is what lets the others in", hint=f"start {pool_daemon.command()}, then try again"
            )
        answer = pool_daemon.ask(question)
    if answer is None:
        raise MigError("omdiscd did not come back after it was told to read the new key", hint="its log says why: journalctl -u omdiscd")
    line = f"mosctl join {written(answer['addr'], answer['port'])} {answer['token']}"
    if json:
        about = {"name": answer["name"], "addr": answer["addr"], "port": answer["port"], "token": answer["token"]}
        output.print_json({"command": line, "minutes": minutes, "uses": uses, **about})
        return 0
    for text in _explanation(minutes, uses, answer):
        print(text, file=sys.stderr, flush=True)
    print(line)
    return 0


def _explanation(minutes: int, uses: int, answer: Invited) -> list[str]:
    where = {0: "each machine that is to join", 1: "the machine that is to join"}.get(uses, f"up to {uses} machines")
    out = [f"Type this as root on {where}, within {minutes} minutes (mosctl invite withdraw ends it):"]
    if answer["others"]:
        out.append(f"(where {answer['addr']} cannot be reached, this machine is {' or '.join(answer['others'])}, too)")
    return out


def _call(op: str, **args: Any) -> Any:
    from omtools.client import Client

    with Client() as client:
        return client.call(op, **args)


def _list(rows: list[dict[str, Any]], *, json: bool) -> int:
    if json:
        output.print_json(rows)
    elif rows:
        output.table(rows, COLUMNS)
    else:
        print("nobody is invited")
    return 0


def _withdraw(gone: list[str], *, json: bool) -> int:
    output.print_json(gone) if json else print(f"withdrawn: {', '.join(gone)}" if gone else "no invitation was open")
    return 0


def written(addr: str, port: int) -> str:
    """Format ``ADDR:PORT`` for a shell command line, with brackets and quotes for IPv6."""
    return f"'[{addr}]:{port}'" if ":" in addr else f"{addr}:{port}"
