"""The page's backend: ``feed`` streams the pool's state, ``mine`` lists the caller's processes, and ``request OP JSON`` passes one
request to omdiscd.

All print one JSON object per line.  A failure is a last line with the key ``error``.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from typing import Any

from mig import escaping
from mig.errors import BadInput, MigError, NoDaemon, OutcomeUnknown
from omtools import output
from omtools.client import Client, Lost
from omtools.web import feed, own_processes


def printable(value: Any) -> Any:
    """Return ``value`` with control characters and invalid bytes escaped in all its strings, as the commands print them."""
    if isinstance(value, dict):
        return {k: printable(v) for k, v in value.items()}
    if isinstance(value, list | tuple):
        return [printable(v) for v in value]
    if isinstance(value, float) and value - value != 0:
        return None  # JSON has no infinity
    return escaping.shown(value) if isinstance(value, str) else value


def _replies(words: list[str]) -> Iterator[dict[str, Any]]:
    match words:
        case ["feed"]:
            try:
                yield from feed.updates()
            except Lost as e:
                raise NoDaemon(f"the connection to omdiscd broke: {e}") from e
        case ["mine"]:
            yield {"processes": own_processes.busiest()}
        case ["request", op, arguments]:
            try:
                with Client() as client:
                    yield from filter(None, client.stream(op, **json.loads(arguments)))
            except Lost as e:
                raise OutcomeUnknown(f"omdiscd went away before it answered: {e}", hint="what it had begun may still complete") from e
        case _:
            raise BadInput("usage: python -m omtools.web feed | mine | request OP JSON")


def _print(reply: dict[str, Any]) -> None:
    print(json.dumps(printable(reply), separators=(",", ":")), flush=True)


def _serve() -> int:
    try:
        for reply in _replies(sys.argv[1:]):
            _print(reply)
    except MigError as e:
        _print({"error": e.to_wire()})
        return e.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(output.run(_serve, "omtools.web"))
