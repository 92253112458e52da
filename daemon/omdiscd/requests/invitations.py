"""Invitations into the pool: root makes them here, and machines that have one get the cluster key.

They are kept beside this node's certificate, which tokens name: both end with the boot.  The file holds no secret, only what knows one
again.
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
from mig.messages import control, join
from mig.model import NodeInfo
from mig.trust import keys
from mig.trust.invitation import SECRET, Invitation, Token, find
from omdiscd.gossip import addresses, node_id
from omdiscd.requests.control import Call, Handler

log = logging.getLogger(__name__)

LONGEST = 24 * 3600
"""Seconds: an invitation is for machines that are set up now."""
_MOST = 64
"""Invitations that are remembered."""
_REMEMBERED = 3600.0
"""Seconds after its end in which somebody who comes late is told why he is not let in."""
_MESSAGE = 1024
"""Bytes of a message from somebody who is not known."""
_WRONG = 1.0
"""Seconds until a wrong secret is answered.  At most 64 strangers are spoken with at a time, so guessing is hopeless."""


def clock() -> float:
    """Seconds since the boot, also while the machine slept: setting the time of day neither ends nor prolongs an invitation."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Invitations:
    """``cluster``: the keys in use, none where this node has no pool."""

    def __init__(self, me: Callable[[], NodeInfo], cluster: Callable[[], list[bytes]]) -> None:
        self._me, self._cluster = me, cluster
        self._file = paths.TRUST / "invitations.json"
        self._all = self._load()

    def table(self) -> dict[str, Handler]:
        """Handlers of the control socket, by op."""
        return {"invite": self.invite, "invitations": self.show, "withdraw": self.withdraw}

    # -- for root of this node ----------------------------------------------------------------------------------------------------

    async def invite(self, call: Call) -> control.Invited:
        """Make one."""
        _only_root(call)
        if not self._cluster():
            raise NoDaemon("omdiscd runs here without a cluster key, so it is in no pool", hint="mosctl reload, if there is a key now")
        m = call.read(control.Invite)
        seconds, uses = m.seconds, m.uses
        if not 0 < seconds <= LONGEST or uses < 0:
            raise BadInput(f"an invitation is good for 1 to {LONGEST} seconds, and for any number of machines or some")
        self._tidy()
        if len(self._all) >= _MOST:
            raise BadInput(f"{_MOST} invitations are remembered already", hint="the oldest are forgotten an hour after their end")
        secret = os.urandom(SECRET)
        made = Invitation.make(secret, clock(), seconds, uses)
        self._all.append(made)
        self._save()
        log.info("invitation %s was made: good for %d s, %s", made.name, seconds, f"{uses} uses" if uses else "any number of machines")
        me = self._me()
        others = [a for card in addresses.cards() for a in (card.v4, card.v6) if a and a != me.addr] if me.everywhere else []
        return {"token": Token(me.fingerprint, secret).text(), "name": made.name, "addr": me.addr, "others": others, "port": me.port}

    async def show(self, call: Call) -> control.Invitations:
        """All that are remembered."""
        _only_root(call)
        self._tidy()
        return {"invitations": [i.row(clock()) for i in self._all]}

    async def withdraw(self, call: Call) -> control.Withdrawn:
        """End one, or all."""
        _only_root(call)
        name, now = call.read(control.Withdraw).name, clock()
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
        """Whether somebody who is not known may have something to say, be it too late."""
        return bool(self._all)

    async def serve(self, conn: socket.socket, m: wire.Map | None, source: str) -> str:
        """Speak with whoever wants to join, on a connection on which we have proved our certificate; returns what to log of it.

        ``m``: the first message, if it was read.  Raises ``OSError``, ``EOFError``, ``TimeoutError``.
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
