"""``mosctl join``: joins this machine to the pool of the node that issued an invitation."""

from __future__ import annotations

import hashlib
import os
import socket
import sys
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from mig import config_sources, paths, timeouts, wire
from mig.config import Config, load, split_address, toml
from mig.errors import BadInput, MigError, NoDaemon, NotPermitted
from mig.messages import join as joining
from mig.messages.message import Message
from mig.trust import keys, store
from mig.trust.invitation import Token
from omtools import output, pool_daemon

if TYPE_CHECKING:
    import argparse

_MESSAGE = 16 << 10
"""Maximum size of an answer in bytes."""
_CLOCK = 10.0
"""Clock skew in seconds above which a warning is printed."""
DROP_IN = "50-joined.toml"
_ANOTHER = "mosctl invite on that node makes another invitation"


@dataclass(frozen=True)
class Welcome:
    """The inviting node's description of itself and its pool, sent before the cluster key."""

    node: str
    id: int
    port: int
    keys: list[str]
    ahead: float
    """Seconds by which the inviting node's clock is ahead of this machine's."""


def join(a: argparse.Namespace) -> int:
    """Run ``mosctl join``: fetch and install the pool's key, and wait until omdiscd sees the pool. Return the exit status."""
    if os.geteuid() != 0:
        raise NotPermitted("only root may have this machine join a pool")
    token, config, have = Token.parse(a.token), load(), keys.load()
    addr, port = _resolve(a.address, config.port)
    with _connect(addr, port, token) as s:
        welcome = _introduce(s, addr, token)
        names = [keys.name(k) for k in have]
        if have and set(welcome.keys) <= set(names):
            return _report_joined(a, welcome, changed=False)
        foreign = [n for n in names if n not in welcome.keys]
        if foreign and not a.force:
            raise BadInput(
                f"this machine is in another pool: {welcome.node} does not know its key {', '.join(foreign)}; nothing was changed",
                hint=f"mosctl join --force leaves that pool, and keeps its key beside {paths.KEY}",
            )
        _preflight(config, welcome, s.getsockname()[0], leaves=bool(foreign))
        fresh = _fetch_keys(s, welcome)
    if foreign:
        kept = paths.KEY.with_name(f"{paths.KEY.name}.{names[0]}")
        keys.write(have, kept)
        print(f"the key of the other pool is kept in {kept}", file=sys.stderr)
    _write_drop_in(config, welcome, f"[{addr}]:{port}" if ":" in addr else f"{addr}:{port}")
    keys.write(fresh)
    if not pool_daemon.reload_or_start():
        print(f"{paths.KEY}: the key of {welcome.node}'s pool.  Now start omdiscd here: {pool_daemon.command()}")
        return 0
    return _report_joined(a, welcome, changed=True)


def _resolve(text: str, port: int) -> tuple[str, int]:
    """Resolve ``ADDR[:PORT]`` or ``NAME[:PORT]`` to an address and a port; ``port`` is the default."""
    try:
        return split_address(text, port)
    except ValueError:
        name, _, number = text.partition(":")
    try:
        if number or ":" in text:
            port = int(number)
        return str(socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)[0][4][0]), port
    except (OSError, ValueError, OverflowError) as e:
        why = e.strerror if isinstance(e, OSError) else "no such port"
        raise BadInput(f"{text} is not the address of a node: {why}", hint="mosctl invite prints it: ADDR:PORT") from e


# -- with the other node ----------------------------------------------------------------------------------------------------------


def _connect(addr: str, port: int, token: Token) -> socket.socket:
    """Open a TLS connection, and verify that the peer is the node that issued ``token``."""
    import ssl

    where = f"{addr} port {port}"
    if store.make_identity() == token.fingerprint:
        raise BadInput("this is the machine that made the invitation", hint="type the line on the others")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # no authority vouches for a node: its token names its certificate
    context.load_cert_chain(store.pem())
    try:
        s = socket.create_connection((addr, port), timeouts.PROOF())
    except ConnectionRefusedError as e:
        raise MigError(
            f"nobody listens on {where}; nothing was changed", hint="does omdiscd run there? mosctl invite there shows its address"
        ) from e
    except OSError as e:
        why = "no answer" if isinstance(e, TimeoutError) else e.strerror
        hint = f"is that its address, and TCP port {port} open in the firewalls between?"
        raise MigError(f"{where} cannot be reached: {why}; nothing was changed", hint=hint) from e
    try:
        tls = context.wrap_socket(s)
    except OSError as e:
        s.close()
        if isinstance(e, TimeoutError):
            raise MigError(f"{where} accepts but is silent; nothing was changed", hint="is that machine overloaded? Try again") from e
        hint = "mosctl invite on the other machine shows its address and port"
        raise MigError(f"the program on {where} is not omdiscd; nothing was changed", hint=hint) from e
    if store.fingerprint(hashlib.sha256(tls.getpeercert(binary_form=True) or b"").digest()) != token.fingerprint:
        tls.close()
        raise MigError(
            f"{where} is not the node that made this invitation, or was booted since: it has another certificate; nothing was changed",
            hint=_ANOTHER,
        )
    tls.settimeout(timeouts.INVITED())
    return tls


def _introduce(s: socket.socket, addr: str, token: Token) -> Welcome:
    began = time.time()
    m = _request(s, addr, joining.Join(secret=token.secret, name=socket.gethostname()))
    now = (began + time.time()) / 2
    try:
        reply = joining.Welcome.from_map(m)
        return Welcome(reply.node, reply.id, reply.port, reply.keys, reply.time - now)
    except TypeError as e:
        raise MigError(f"the answer of {addr} is not understood; nothing was changed", hint="do both run the same version?") from e


def _fetch_keys(s: socket.socket, welcome: Welcome) -> list[bytes]:
    m = _request(s, welcome.node, joining.Take())
    return keys.parse("\n".join(k.hex() for k in m.get("keys", ()) if isinstance(k, bytes)).encode(), f"the answer of {welcome.node}")


def _request(s: socket.socket, who: str, question: Message) -> wire.Map:
    try:
        wire.send(s, **question.to_map())
        m = wire.recv(s, _MESSAGE)
    except EOFError as e:
        why = f"{who} closed the connection: it is just starting, or knows nothing of this invitation; nothing was changed"
        raise MigError(why, hint=f"try again, else {_ANOTHER}") from e
    except OSError as e:
        raise MigError(f"the connection to {who} broke: {e}; nothing was changed", hint="try again") from e
    if m.get("op") == joining.Refused.op:
        raise MigError(f"the invitation {m.get('why')} ({m.get('node')}); nothing was changed", hint=_ANOTHER)
    return m


# -- here -------------------------------------------------------------------------------------------------------------------------


def _preflight(config: Config, welcome: Welcome, ours: str, *, leaves: bool) -> None:
    """Raise :class:`MigError` for anything that would make the join fail, before the invitation is used up."""
    from omtools.client import Client

    paths.KEY.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    if not os.access(paths.KEY.parent, os.W_OK):
        raise MigError(f"{paths.KEY.parent} cannot be written; nothing was changed", hint="is it on a file system that is read-only?")
    try:
        with Client() as client:
            guests = [g for g in client.call("guests", all=True)["guests"] if g["role"] in ("agent", "keeper")] if leaves else []
            me = client.call("status")
            alone = any(n["name"] == me["self"] and n["addr"].startswith("127.") for n in me["nodes"])
    except NoDaemon:
        guests, alone = [], True
    if guests:
        raise MigError(
            f"guests of the other pool, which are here or away from here, would be lost ({len(guests)}); nothing was changed",
            hint="mosctl expel, mosctl bring, then try again",
        )
    if alone or config.port != welcome.port:
        pool_daemon.check_port(config, welcome.port, ours)


def _write_drop_in(config: Config, welcome: Welcome, address: str) -> None:
    """Write the inviting node's address and the pool's port to a configuration drop-in file."""
    directory = config_sources.drop_ins(paths.CONFIG)
    directory.mkdir(mode=0o755, parents=True, exist_ok=True)
    lines = ["# Written by mosctl join: the node that let this one into the pool.", f"joined = {toml(address)}"]
    if config.port != welcome.port:
        lines += ["# As on all nodes of that pool.", f"port = {welcome.port}"]
    fresh = directory / f".{DROP_IN}.new"
    fresh.write_text("\n".join(lines) + "\n")
    fresh.chmod(0o644)
    os.replace(fresh, directory / DROP_IN)


def members(rows: list[dict[str, Any]], other: int) -> list[str] | None:
    """Return the names of the live nodes in the status ``rows``, or None while node ``other`` is not among them.

    Loopback entries are ignored: an omdiscd that has not restarted yet lists only itself there, possibly with the same id.
    """
    up = {int(n["id"]): str(n["name"]) for n in rows if n["state"] == "alive" and not str(n["addr"]).startswith("127.")}
    return sorted(up.values()) if other in up else None


def _report_joined(a: argparse.Namespace, welcome: Welcome, *, changed: bool) -> int:
    """Wait until omdiscd sees the inviting node, then print the pool's members."""
    if abs(welcome.ahead) > _CLOCK:
        apart = f"{_span(abs(welcome.ahead))} {'ahead of' if welcome.ahead > 0 else 'behind'}"
        print(
            f"mosctl join: the clock of {welcome.node} is {apart} that of this machine, and programs that move see the time jump; "
            "set the wrong one: timedatectl set-ntp true",
            file=sys.stderr,
        )

    nodes = pool_daemon.ask(lambda client: members(client.call("status")["nodes"], welcome.id))
    if nodes is None:
        raise MigError(
            f"this machine has the key of {welcome.node}'s pool, but omdiscd receives nothing from {welcome.node}",
            hint=f"is port {welcome.port} open both ways, UDP and TCP? mosctl doctor shows more",
        )
    if a.json:
        output.print_json({"changed": changed, "by": welcome.node, "nodes": nodes})
        return 0
    shown = ", ".join(nodes[:8]) + (f" and {len(nodes) - 8} more" if len(nodes) > 8 else "")
    print(output.plain(f"this machine {'is' if changed else 'was already'} in the pool of {welcome.node}: {shown}"))
    if not pool_daemon.starts_at_boot():
        print("omdiscd does not start with the machine yet: systemctl enable omdiscd", file=sys.stderr)
    return 0


def _span(seconds: float) -> str:
    for unit, length in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"
