"""Generates the page that lists all protocols between our processes, from the modules and classes of :mod:`mig.messages`."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import textwrap
from types import ModuleType

from mig import messages
from mig.messages.message import Message

_HEAD = """# Messages

This page lists the messages between the processes of a pool. `mig/messages` has a file for each connection and a class for each message,
which documents its meaning and fields. `a` → `b` stands for a request and its reply.

On the wire, a message is a four-byte length followed by a MessagePack map, with the message's name under `op` (`mig/wire.py`). Between
nodes it is sent over TLS ([security.md](../security.md)).

## Between different versions

The two ends of these connections may run different versions: two nodes may, and after an upgrade omdiscd is newer than the running agents
and keepers. So every new field has a default, which applies if the peer does not send it, and unknown fields are ignored.
"""
_BETWEEN_VERSIONS = (
    "watch", "orders", "keeper_orders", "migration", "home", "cell_setup", "cell_network", "cell_queries", "departure", "children", "split",
    "semaphores", "pages", "nodes", "join", "guard", "replicas",
)  # fmt: skip
"""The protocols whose ends may differ in version, in the order in which a move uses them."""
_HELPERS = """
## Between a process and its helpers

| connection | file | messages |
|---|---|---|"""


def page() -> str:
    """Return the text of the messages page."""
    out = [_HEAD]
    for name in _BETWEEN_VERSIONS:
        title, *paragraphs = str(inspect.getdoc(_module(name))).split("\n\n")
        out.append(item(f"* **{title.rstrip('.')}** ({_link(name)}). {' '.join(paragraphs)}"))
        said: dict[str, list[str]] = {}
        for kind, text in _said(name):
            said.setdefault(kind.by, []).append(text)
        speakers = [f"*{by}:* {', '.join(dict.fromkeys(texts))}" for by, texts in said.items()]
        out.append(item(f"  * {'; '.join(speakers)}"))
    out.append(_HELPERS)
    for name in sorted(m.name for m in pkgutil.iter_modules(messages.__path__) if m.name not in _BETWEEN_VERSIONS):
        if said_there := [text for _, text in _said(name)]:
            title = str(inspect.getdoc(_module(name))).split("\n", maxsplit=1)[0].rstrip(".")
            out.append(f"| {title} | {_link(name)} | {', '.join(dict.fromkeys(said_there))} |")
    return "\n".join(out) + "\n"


def item(text: str) -> str:
    """Wrap source text as a Markdown list item, including its bullet."""
    text = " ".join(text.replace("``", "`").split()) if text[0] != " " else text
    return textwrap.fill(text, 140, subsequent_indent=" " * (text.index("*") + 2), break_long_words=False, break_on_hyphens=False)


def _module(name: str) -> ModuleType:
    return importlib.import_module(f"{messages.__name__}.{name}")


def _link(name: str) -> str:
    return f"[{name}.py](../../mig/messages/{name}.py)"


def _said(name: str) -> list[tuple[type[Message], str]]:
    """Return each request of a protocol module, with a text that names it and its replies. A message sent in parts counts once."""
    own = [c for c in vars(_module(name)).values() if isinstance(c, type) and c.__module__ == _module(name).__name__]
    kinds = {c: vars(c).get("answered", ()) for c in own if issubclass(c, Message) and c.__name__[0] != "_" and c is not Message}
    answers = {a for answered in kinds.values() for a in answered}
    asked = {c.op for c, answered in kinds.items() if answered}
    return [
        (c, _name(c) + (f" → {' or '.join(map(_name, answered))}" if answered else ""))
        for c, answered in kinds.items()
        if c not in answers and (answered or c.op not in asked)
    ]


def _name(kind: type) -> str:
    return f"`{getattr(kind, 'op', '') or kind.__name__}`"
