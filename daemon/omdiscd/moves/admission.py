"""Admission control: pure functions that list every reason why this node refuses a guest."""

from __future__ import annotations

import ipaddress

from mig.config import Config
from mig.model import NodeInfo, ProcessFacts

WITHOUT = "setpriv --no-new-privs --inh-caps=-all --ambient-caps=-all COMMAND"
"""The command that starts a program without the capabilities that the user's session or the program's file would grant."""


def refusals(me: NodeInfo) -> list[str]:
    """Return why this node accepts no guests at all at present; empty if it accepts them."""
    return [] if me.accepting else [f"{me.name} does not accept guests: {me.why_not or 'blocked'}"]


def withheld(facts: ProcessFacts, home: NodeInfo, me: NodeInfo, config: Config) -> list[int]:
    """Return the supplementary groups that a process has at home but does not get on this node.

    Admission depends on the user and the primary group. Other groups outside ``allow_gids`` control this machine's devices, logs and
    services: being in ``disk`` at home must not grant ``disk`` here. Access to home's files is still checked by home, with all groups.
    """
    if facts.groups is None or config.allow_root_guests or home.id == me.id:
        return []
    low, high = config.allow_gids
    return sorted(g for g in {*facts.groups} - {facts.gid} if not low <= g <= high)


def admit(
    facts: ProcessFacts, home: NodeInfo, me: NodeInfo, config: Config, *, hosted: int, reserved_mem: int, hosted_mem: int = 0
) -> list[str]:
    """Return every reason to refuse the process described by ``facts``. A process whose home is this node is always admitted.

    ``hosted`` and ``hosted_mem`` are the number and memory of the guests here; ``reserved_mem`` is the bytes reserved for other
    arrivals.
    """
    if home.id == me.id:
        return []
    out = refusals(me)
    if config.allow_from and not any(is_named(home, who) for who in config.allow_from):
        out.append(f"{me.name} does not accept processes of {home.name} (allow_from: {', '.join(config.allow_from)})")
    users, groups = {facts.uid, *facts.uids}, {facts.gid, *facts.gids} - {*withheld(facts, home, me, config)}
    for what, ids, setting in (("user", users, "allow_uids"), ("group", groups, "allow_gids")):
        if config.allow_root_guests:
            continue  # a root guest could become any user: keeping the others out would protect nothing
        low, high = getattr(config, setting)
        for i in sorted(ids):
            if not low <= i <= high:
                setting_there = "allow_root_guests" if i == 0 else setting
                out.append(f"{me.name} does not accept processes of {what} {i} (allowed: {low} to {high}): set {setting_there} there")
    if facts.privileges and 0 not in users and not config.allow_root_guests:
        what = "; ".join(facts.privileges[:3]) + (f"; and {len(facts.privileges) - 3} more" if len(facts.privileges) > 3 else "")
        remedy = f"start it without ({WITHOUT}), or set allow_root_guests there"
        out.append(f"{me.name} does not accept privileged processes ({what}): {remedy}")
    if hosted >= config.max_guests:
        out.append(f"{me.name} has {hosted} guests already (max_guests)")
    free = me.mem_free - reserved_mem - config.mem_reserve
    if me.mem_total and facts.rss > free:
        out.append(f"{me.name} has {max(0, free) >> 20} MiB of memory to give, the process needs {facts.rss >> 20} MiB")
    if config.max_memory and hosted_mem + reserved_mem + facts.rss > config.max_memory:
        left = max(0, config.max_memory - hosted_mem - reserved_mem)
        out.append(f"{me.name} has {left >> 20} MiB left for guests (max_memory), the process needs {facts.rss >> 20} MiB")
    return out


def is_named(node: NodeInfo, who: str) -> bool:
    """Whether ``who`` (an entry of ``allow_from``) names ``node``."""
    if who in (node.name, str(node.id), node.addr):
        return True
    try:
        return "/" in who and ipaddress.ip_address(node.addr) in ipaddress.ip_network(who, strict=False)
    except ValueError:
        return False
