"""Generates the commented configuration file from the comments and defaults of :class:`mig.config.Config`, so the two cannot drift."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator

from mig import config_sources, paths
from mig.config import Config, Loaded, toml
from mig.records import record

_HEAD = """\
# /etc/mig/omdiscd.toml: the configuration of omdiscd, with every key at its default.
#
# Made by: omdiscd --print-config.  A key that stays commented out follows the default, also in later versions.
# Files /etc/mig/omdiscd.toml.d/*.toml are read after this one, in the order of their names; later files override earlier ones.
# omdiscd --check-config prints the effective values and their files; mosctl reload (or SIGHUP) makes omdiscd reread them.
# Seconds, bytes and bytes/s unless the text says otherwise.
"""


@record(frozen=True)
class Knob:
    """One configuration key with its section, its comment (empty if it shares the previous key's) and its default as TOML."""

    section: str
    name: str
    comment: tuple[str, ...]
    default: str


def knobs() -> Iterator[Knob]:
    """Yield all configuration keys in source order."""
    defaults = dict(line.split(" = ", 1) for line in Config().describe().splitlines())
    section, comment = "", list[str]()
    for line in inspect.getsource(Config).splitlines():
        text = line.strip()
        if found := re.match(r"# -- (.*?) -+$", text):
            section, comment = found[1], []
        elif text.startswith("# "):
            comment.append(text[2:])
        elif (name := re.match(r"(\w+): .* = ", text)) and name[1] in defaults:
            yield Knob(section, name[1], tuple(comment), defaults[name[1]])
            comment = []
        elif text == "@classmethod":
            return


def commented() -> str:
    """Return the text of ``omdiscd.toml`` with every key commented out at its default."""
    out, section = [_HEAD.rstrip()], ""
    for k in knobs():
        if k.section != section:
            section = k.section
            out += ["", "", f"# == {section} =="]
        if k.comment:
            out.append("")
        out += [*(f"# {line}" for line in k.comment), f"#{k.name} = {k.default}"]
    return "\n".join(out) + "\n"


def in_force(loaded: Loaded) -> str:
    """Return the effective configuration as TOML, followed by comments that name the file from which each non-default value comes."""
    rows = []
    for name, value in loaded.config.items():
        if origins := loaded.origins(name):
            *earlier, last = (s.place(name) for s in origins)
            rows.append((f"{name} = {toml(value)}", last + (f", instead of {', '.join(earlier)}" if earlier else "")))
    width = min(40, max((len(text) for text, _ in rows), default=0))
    read = ", ".join(str(s.file) for s in loaded.sources)
    head = f"# Read: {read}." if read else f"# There is no {paths.CONFIG}, and nothing in {config_sources.drop_ins(paths.CONFIG)}."
    head += "  From there come, while all others are defaults:" if rows else "  All values are defaults."
    return "\n".join([loaded.config.describe(), "", head, *(f"#   {text:{width}}  {place}" for text, place in rows)]) + "\n"
