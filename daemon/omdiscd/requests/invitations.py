"""Invitations to the pool: root creates them here, and a machine that presents one receives the cluster key.

They are stored beside this node's certificate, which their tokens name; both expire at reboot. The file holds only hashes of the
secrets.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import time
from collections.abc import Callable

from mig import escaping, paths, timeouts, wire
from mig.errors import BadInput, NoDaemon, NotPermitted
from mig.messages import join, node_control
from mig.model import NodeInfo
from mig.trust import keys
from mig.trust.invitation import SECRET, Invitation, Token, find
from omdiscd.gossip import addresses, node_id
from omdiscd.requests.control import Call, Handler

log = logging.getLogger(__name__)

LONGEST = 24 * 3600
"""Maximum lifetime of an invitation in seconds; it is meant for machines that are being set up now."""
_MOST = 1024
"""Maximum number of stored invitations. ``mosctl netboot serve`` makes one for each boot."""
_REMEMBERED = 3600.0
"""Seconds for which an expired invitation is kept, so that a late machine can be told why it is refused."""
_MESSAGE = 1024
"""Maximum size in bytes of a message from an unauthenticated peer."""
_WRONG = 1.0
"""Delay in seconds before a wrong secret is answered. With at most 64 unauthenticated connections at once, guessing is infeasible."""


def clock() -> float:
    """Return the seconds since boot, including suspend, so that setting the wall clock neither expires nor extends an invitation."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Invitations:
    """The store and request handlers for invitations. ``cluster`` returns the cluster keys, or none if the node is in no pool."""

    def __init__(self, me: Callable[[], NodeInfo], cluster: Callable[[], list[bytes]]) -> None:
        self._me, self._cluster = me, cluster
        self._file = paths.TRUST / "invitations.json"
        self._all = self._load()

    def table(self) -> dict[str, Handler]:
        """Return the control socket's handlers by op name."""
        return {"invite": self.invite, "invitations": self.show, "withdraw": self.withdraw}

    # -- for root of this node ----------------------------------------------------------------------------------------------------

    async def invite(self, call: Call) -> node_control.Invited:
        """Create an invitation, and return its token and this node's addresses."""
        _only_root(call)
        if not self._cluster():
            raise NoDaemon("omdiscd runs here without a cluster key, so it is in no pool", hint="mosctl reload, if there is a key now")
        m = call.read(node_control.Invite)
        seconds, uses = m.seconds, m.uses
        if not 0 < seconds <= LONGEST or uses < 0:
            raise BadInput(f"an invitation is good for 1 to {LONGEST} seconds, and for any number of machines or some")
        self._tidy()
        if len(self._all) >= _MOST:
            closed = next((i for i in self._all if i.refusal(clock())), None)
            if closed is None:
                raise BadInput(f"{_MOST} invitations are open already", hint="mosctl invite withdraw ends them")
            self._all.remove(closed)
        secret = os.urandom(SECRET)
        made = Invitation.make(secret, clock(), seconds, uses)
        self._all.append(made)
        self._save()
        log.info("invitation %s was made: good for %d s, %s", made.name, seconds, f"{uses} uses" if uses else "any number of machines")
        me = self._me()
        others = [a for card in addresses.multicast_interfaces() for a in (card.v4, card.v6) if a and a != me.addr] if me.everywhere else []
        return {"token": Token(me.fingerprint, secret).text(), "name": made.name, "addr": me.addr, "others": others, "port": me.port}

    async def show(self, call: Call) -> node_control.Invitations:
        """List all stored invitations."""
        _only_root(call)
        self._tidy()
        return {"invitations": [i.row(clock()) for i in self._all]}

    async def withdraw(self, call: Call) -> node_control.Withdrawn:
        """Revoke the named invitation, or all of them if no name is given."""
        _only_root(call)
        name, now = call.read(node_control.Withdraw).name, clock()
        chosen = [i for i in self._all if name in ("", i.name)]
        if name and not chosen:
            raise BadInput(f"there is no invitation {name}", hint="mosctl invite list shows them")
        gone = [i for i in chosen if not i.refusal(now)]
        for i in gone:
            i.withdrawn = now
            log.info("invitation %s was withdrawn", i.name)
        self._save()
        return {"withdrawn": [i.name for i in gone]}

    # -- for machines that are not in the pool ------------------------------------------------------------------------------------

    def expecting(self) -> bool:
        """Return whether any invitation is stored, even an expired one, so that unauthenticated peers get an answer."""
        return bool(self._all)

    async def serve(self, conn: socket.socket, m: wire.Map | None, source: str) -> str:
        """Run the join protocol on a connection on which this node has proved its certificate. Return the reason for a refusal, or "".

        ``m`` is the first message, if it was already read. Raises ``OSError``, ``EOFError`` or ``TimeoutError``.
        """
        async with asyncio.timeout(timeouts.INVITED()):
            m = m or await wire.arecv(conn, _MESSAGE)
            secret = m.get("secret")
            if m.get("op") != join.Join.op or not isinstance(secret, bytes):
                return "its certificate is not known in the pool (has it our cluster key?)"
            who = f"{escaping.shown(str(m.get('name'))[:64])} ({source})"
            invitation = find(self._all, secret)
            if invitation is None:
                await asyncio.sleep(_WRONG)
            why = invitation.refusal(clock()) if invitation else "is not known there"
            if invitation is None or why:
                await wire.asend(conn, **join.Refused(node=self._me().name, why=why).to_map())
                return f"{who} wanted to join with an invitation that {why}"
            cluster = self._cluster()
            me = self._me()
            known = [keys.name(k) for k in cluster]
            welcome = join.Welcome(node=me.name, id=me.id, port=me.port, keys=known, time=time.time())
            await wire.asend(conn, **welcome.to_map())
            if (await wire.arecv(conn, _MESSAGE)).get("op") != join.Take.op:
                return ""
            if why := invitation.refusal(clock()):  # others may have been quicker
                await wire.asend(conn, **join.Refused(node=me.name, why=why).to_map())
                return f"{who} wanted to join with an invitation that {why}"
            invitation.joined.append(who)
            self._save()
            log.info("%s gets the cluster key by invitation %s", who, invitation.name)
            await wire.asend(conn, **join.Keys(keys=cluster).to_map())
        return ""

    # -- over a restart -----------------------------------------------------------------------------------------------------------

    def _tidy(self) -> None:
        now = clock()
        self._all = [i for i in self._all if now < i.ends + _REMEMBERED]

    def _load(self) -> list[Invitation]:
        try:
            kept = json.loads(self._file.read_text())
        except FileNotFoundError:
            return []
        return [Invitation.from_map(i) for i in kept["invitations"]] if kept["boot"] == node_id.boot() else []

    def _save(self) -> None:
        fresh = self._file.with_suffix(".new")
        fresh.write_text(json.dumps({"boot": node_id.boot(), "invitations": [vars(i) for i in self._all]}))
        os.replace(fresh, self._file)


def _only_root(call: Call) -> None:
    if call.caller.uid != 0:
        raise NotPermitted("only root may invite machines into the pool, or see who was invited")
