"""Waiting until the daemons of a lab see each other."""

from __future__ import annotations

import time
from pathlib import Path

from mig.errors import MigError
from omtools.client import Client, Lost
from omtools.moslab import enter, init
from omtools.moslab.lab import Lab, Node
from omtools.moslab.power import is_on

TIMEOUT_S = 30.0
POLL_S = 0.05
_LIVENESS_ROUNDS = 10
"""Polls between two checks that a daemon still runs, each of which costs a fork in its node."""
CONTROL = "run/mig/control.sock"
"""mig.paths.CONTROL in a node, whatever $MIG_RUN says on the machine."""
_LOG_LINES = 5


def wait(lab: Lab, nodes: list[Node]) -> None:
    """Wait until each of ``nodes`` lists all of them as alive. Raises :class:`MigError` if an omdiscd exits, or after 30 s."""
    names = {n.name for n in nodes}
    waiting = {n.name: n for n in nodes}
    deadline, rounds = time.monotonic() + TIMEOUT_S, 0
    while waiting:
        rounds += 1
        for node in list(waiting.values()):
            if names <= seen_alive(lab, node):
                del waiting[node.name]
            elif rounds % _LIVENESS_ROUNDS == 0 and not enter.daemon_pid(lab, node):
                raise MigError(f"omdiscd of {node.name} has ended", reasons=log_end(lab, node))
            elif time.monotonic() > deadline:
                missing = ", ".join(sorted(names - seen_alive(lab, node)))
                raise MigError(f"after {TIMEOUT_S:g} s {node.name} does not see {missing}", reasons=log_end(lab, node))
        if waiting:
            time.sleep(POLL_S)


def wait_for_restarted(lab: Lab, node: Node) -> None:
    """Wait as :func:`wait` does for a restarted ``node``, ignoring nodes that are off, cut off or without a daemon."""
    wait(lab, [n for n in lab.nodes if n is node or (is_on(lab, n) and not lab.cut_file(n).exists() and enter.daemon_pid(lab, n))])


def seen_alive(lab: Lab, node: Node) -> set[str]:
    """Return the names that the omdiscd of ``node`` lists as alive; empty if it does not answer."""
    try:
        with Client(tree(lab, node) / CONTROL) as client:
            reply = client.call("status")
    except (MigError, Lost):
        return set()
    return {str(row["name"]) for row in reply["nodes"] if row["state"] == "alive"}


def tree(lab: Lab, node: Node) -> Path:
    """Return the path through which the machine reaches the node's root directory. Raises :class:`MigError` if the node is off."""
    try:
        return Path(f"/proc/{int(lab.pid_file(node).read_text())}/root")
    except FileNotFoundError:
        raise MigError(f"{node.name} is off") from None


def log_end(lab: Lab, node: Node, lines: int = _LOG_LINES) -> list[str]:
    """Return the last lines of the node's omdiscd log."""
    return (tree(lab, node) / init.STATE[1:] / "omdiscd.log").read_text(errors="replace").splitlines()[-lines:]
