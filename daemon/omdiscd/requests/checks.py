"""omdiscd's self-checks for ``mosctl doctor``, each with its remedy."""

from __future__ import annotations

import asyncio
import stat

from mig import paths, process_names
from mig.config import METRICS_PORT, Config, split_address
from mig.kernel import ports
from mig.trust import keys
from omdiscd.gossip import reach
from omdiscd.gossip.discovery import Discovery
from omdiscd.gossip.reach import Check
from omdiscd.metrics import exporter_process
from omdiscd.moves.targets import Targets


async def checks(config: Config, targets: Targets, discovery: Discovery) -> list[Check]:
    """Run all self-checks. This probes the other nodes, which takes several seconds if one is silent."""
    me = targets.me()
    others = [n for n in targets.nodes() if n.id != me.id]
    alive = [n for n in others if n.state == "alive"]
    where = "all addresses, known to others as " if me.everywhere else ""
    out = [Check("daemon", True, f"omdiscd {me.version} is {me.name}, id {me.id}, on {where}{me.addr} port {me.port}")]
    out.append(_key())
    seeds = f'write seeds = ["{alive[0].addr if alive else "ADDRESS OF ANOTHER NODE"}"] into {paths.CONFIG}'
    heard = f"{len(alive)} of {len(others)} known nodes are alive"
    out.append(Check("peers", bool(alive), heard, "" if alive else f"start omdiscd elsewhere with the same key; if it runs there, {seeds}"))
    if discovery.groups and discovery.interfaces:
        heard = f"{discovery.multicast_heard} hellos heard on {', '.join(discovery.interfaces)}"
        ok = discovery.multicast_heard > 0 or not others or bool(discovery.pool.seeds)
        out.append(Check("multicast", ok, heard, f"the network seems to drop multicast: {seeds}"))
    out += reach.findings(me, await reach.look(discovery, others))
    if discovery.rejected:
        text, strangers = f"{discovery.rejected} datagrams were not sealed with our key, or repeated", discovery.other_keys()
        if strangers:
            text += f"; another pool, whose key is not ours ({keys.name(discovery.seal.keys[0])}), is at {', '.join(strangers)}"
        remedy = "if that should be one pool, bring the key of one to the other: mosctl key show | ssh root@OTHER mosctl key install"
        out.append(Check("datagrams", None if alive else False, text, remedy if strangers else "see the log of omdiscd"))
    if discovery.pool.clash:
        out.append(
            Check("id", False, f"node {discovery.pool.clash} has our id {me.id}", "give one of the two another id in its configuration")
        )
    out.append(Check("guests", me.accepting, "guests are accepted" if me.accepting else f"no guests: {me.why_not}", "mosctl noblock"))
    if config.metrics_listen:
        out.append(await asyncio.to_thread(_exporter, *split_address(config.metrics_listen, METRICS_PORT)))
    return out


def _exporter(addr: str, port: int) -> Check:
    holders = ", ".join(ports.holders(port))
    if process_names.NAMES[exporter_process.MODULE] in holders:
        return Check("metrics", True, f"the exporter listens on {addr} port {port}")
    text = f"the exporter does not listen on {addr} port {port}" + (f": {holders} has it" if holders else "")
    return Check("metrics", False, text, "omdiscd's log has the error; after correcting metrics_listen: mosctl reload")


def _key() -> Check:
    remedy = "mosctl invite on a node of the pool prints the command to run here; run here, it creates a pool"
    try:
        mode = stat.S_IMODE(paths.KEY.stat().st_mode)
    except FileNotFoundError:
        return Check("key", False, f"there is no cluster key {paths.KEY}: this node is in no pool", remedy)
    return Check("key", not mode & 0o077, f"cluster key {paths.KEY}, mode {mode:o}", f"chmod 600 {paths.KEY}")
