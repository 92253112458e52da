"""Pages of the manual that are made from the source: ``python -m omdev.manual`` rewrites them, and a test compares.

The scripts for the completion of shells come from the commands' parsers, ``docs/cannot-move.md`` from the kinds of obstacles,
``docs/man/omdiscd.toml.md`` from the comments of the configuration's fields, ``docs/errors.md`` from the classes of errors,
``docs/what-moves.md`` from the programs that a test moves, ``docs/internals/messages.md`` from the classes of messages.
"""

from __future__ import annotations

import importlib
import inspect
from itertools import groupby
from pathlib import Path

from omtools.mosctl_completion import SCRIPTS

from mig import errors
from mig.config_file import knobs
from mig.inspect import reasons
from omdev import messages
from omdev.completion import bash, fish, zsh
from omdev.completion.commands import commands

ROOT = Path(__file__).parents[2]

_HEAD = """# omdiscd.toml(5)

## NAME

omdiscd.toml – configuration of omdiscd

## DESCRIPTION

*/etc/mig/omdiscd.toml* is a flat TOML file in UTF-8. It may be missing: every key has a default that suits a machine that nobody
configured. Unknown keys and wrong types are errors. Units are seconds, bytes and bytes per second unless the text says otherwise.

Files `/etc/mig/omdiscd.toml.d/*.toml` are read after it, in the order of their names, and the last one that sets a key wins; names that
begin with a dot are left out. Another file than the default (`omdiscd -c FILE`, `MIG_CONFIG` in the environment) has its drop-ins in
`FILE.d`. `omdiscd --check-config` prints the values in force and where each comes from; `mosctl reload` makes omdiscd read the files again.

The configuration has at most 256 files, with 1 MiB, 2048 keys and 16384 list items together. Outside its strings and comments a file has at
most 128 dots and 128 opening brackets. A string has at most 255 characters, and a whole number 64 bits. The key file has at most 64 KiB.
"""  # noqa: RUF001  # the dash of a manual page's NAME

_TAIL = """
## SEE ALSO

omdiscd(8), mosctl(1)
"""

_ERRORS_HEAD = """# Errors and exit statuses

On an error every command prints what failed, one line for each reason, and in parentheses what to do. With `--json` it prints the same as
`{"error": {"code": …, "message": …, "reasons": […], "hint": …}}`. The exit status tells the kind of error:

| status | code | what happened | what to do |
|---|---|---|---|
| 0 | | Done; after `migrate`: the process runs at its destination. | |"""

_ERRORS_TAIL = """| 130 | | Interrupted by Ctrl-C. | A move that has begun goes on: `mosps` shows where the process ends up. |
| 141 | | The reader of the output went away. | |

`mosctl isup`, `mosctl doctor` and `mosctl setup --check` end with 1 if the answer is no; `mosrun CMD` and `moslab run NODE -- CMD` as CMD
does (127: not found, 126: cannot be executed, 128+N: ended by signal N).
"""

_OBSTACLES_HEAD = """# Why a process cannot move

`migrate` (exit status 3), `migrate --dry-run` and `mosps` name every reason before anything is touched. *PROGRAM (PID)* may be any process
of the tree, because a process moves with all its descendants. The destination can refuse too (blocked, a user id that it does not take, not
enough memory); such reasons name the node.

| `migrate` says | why | remedy |
|---|---|---|"""
_PLACES = {"who": "PROGRAM (PID)", "fd": "descriptor N", "what": "…", "other": "…", "pid": "PID"}

_OBJECTS_HEAD = """# What moves, and what does not

Kernel objects that a process may have when it moves; below them those that change, and those with which it cannot move and is refused
before anything is touched. Behind each is a small program in `tests/guests/objects`, which a test moves to a second node, to a third and
home again, as root and as an ordinary user; each time the program checks its object. [limits.md](limits.md) has more.
"""


def pages() -> dict[Path, str]:
    """Return the path and content of each generated page."""
    return {
        ROOT / "docs/cannot-move.md": obstacles(),
        ROOT / "docs/man/omdiscd.toml.md": configuration(),
        ROOT / "docs/errors.md": error_classes(),
        ROOT / "docs/what-moves.md": kernel_objects(),
        ROOT / "docs/internals/messages.md": messages.page(),
        **{ROOT / "tools/omtools/completion" / SCRIPTS[shell]: text for shell, text in completion().items()},
    }


def completion() -> dict[str, str]:
    """Return the completion script for each shell."""
    return {"bash": bash.script(commands()), "zsh": zsh.script(commands()), "fish": fish.script(commands())}


def error_classes() -> str:
    """Return the errors page, with a row for each class of :mod:`mig.errors`, taken from its docstring."""
    found = [c for c in vars(errors).values() if inspect.isclass(c) and issubclass(c, errors.MigError)]
    rows = []
    for c in sorted(found, key=lambda c: (c.exit_code, c.code)):
        what, _, remedy = (inspect.getdoc(c) or "").partition("\n\n")
        remedy = remedy.replace("cannot-move.md", "[cannot-move.md](cannot-move.md)")
        rows.append(f"| {c.exit_code} | `{c.code}` | {_one_line(what)} | {_one_line(remedy)} |")
    return "\n".join([_ERRORS_HEAD, *rows, _ERRORS_TAIL])


def obstacles() -> str:
    """Return the page of reasons why a process cannot move, with a linkable row for each kind."""
    lines = [_OBSTACLES_HEAD]
    for subject, kinds in reasons.SUBJECTS.items():
        lines.append(f"| **{subject}** | | |")
        for key, kind in kinds.items():
            said, remedy = kind.says.format(**_PLACES), kind.remedy.format(**_PLACES)
            lines.append(f'| <a id="{key}"></a>{said} | {kind.why} | {remedy} |')
    return "\n".join(lines) + "\n"


def kernel_objects() -> str:
    """What a process may have when it moves, from the programs of the tests: for each subject what moves, what changes, what cannot."""
    package = "tests.guests.objects"  # of this clone: nothing else needs it
    lines = [_OBJECTS_HEAD]
    for subject, group in groupby(importlib.import_module(f"{package}.catalogue").OBJECTS, lambda o: o.name.partition(".")[0]):
        title = (inspect.getdoc(importlib.import_module(f"{package}.{subject}")) or subject).splitlines()[0].partition(".")[0]
        moves, changes = list[str](), list[str]()
        refused: dict[str, list[str]] = {}
        for o in group:
            if o.refused:
                refused.setdefault(o.refused, []).append(o.title)
            else:
                (changes if o.differs else moves).append(f"{o.title}: {o.differs}" if o.differs else o.title)
        links = [f"[{'; '.join(titles)}](cannot-move.md#{kind})" for kind, titles in refused.items()]
        lines.append(messages.item(f"* **{title}:** {'; '.join(moves)}"))
        lines += [
            messages.item(f"  * *{answer}:* {'; '.join(found)}")
            for answer, found in (("changes", changes), ("cannot move", links))
            if found
        ]
    return "\n".join(lines) + "\n"


def configuration() -> str:
    """Return the manual page of omdiscd.toml, from the sections, keys, defaults and comments of :class:`Config`."""
    out, section = [_HEAD.rstrip()], ""
    for k in knobs():
        key = f"**{k.name}** = `{k.default}`"
        if k.section != section:
            section = k.section
            out += ["", f"## {section.upper()}", "", "| | |", "|---|---|"]
        if k.comment:
            out.append(f"| {key} | {_one_line(' '.join(k.comment))} |")
        else:  # the one before explains both
            before, bar, about = out.pop().partition(" | ")
            out.append(f"{before}, {key}{bar}{about}")
    return "\n".join([*out, _TAIL])


def _one_line(text: str) -> str:
    """Convert source text into a Markdown table cell."""
    return " ".join(text.replace("``", "`").replace("|", "\\|").split())


if __name__ == "__main__":
    for path, content in pages().items():
        path.write_text(content)
