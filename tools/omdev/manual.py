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

*/etc/mig/omdiscd.toml* is a flat TOML file in UTF-8. It is optional, because every key has a default that suits an unconfigured machine.
Unknown keys and wrong types are errors. Units are seconds, bytes and bytes per second unless stated otherwise.

The drop-ins `/etc/mig/omdiscd.toml.d/*.toml` are read after it, sorted by name, and the last file that sets a key wins. Names that begin
with a dot are ignored. A different file (`omdiscd -c FILE`, or `MIG_CONFIG` in the environment) has its drop-ins in `FILE.d`.
`omdiscd --check-config` prints the effective values and where each comes from, and `mosctl reload` makes omdiscd read the files again.

The configuration is limited to 256 files, with a total of 1 MiB, 2048 keys and 16384 list items. Outside strings and comments, a file may
have at most 128 dots and 128 opening brackets. A string may have 255 characters, an integer 64 bits, and the key file 64 KiB.
"""  # noqa: RUF001  # the dash of a manual page's NAME

_TAIL = """
## SEE ALSO

omdiscd(8), mosctl(1)
"""

_ERRORS_HEAD = """# Errors and exit statuses

After an error, every command prints what failed, one line for each reason, and a remedy in parentheses. With `--json` it prints the same
information as `{"error": {"code": …, "message": …, "reasons": […], "hint": …}}`. The exit status gives the kind of error:

| status | code | what happened | what to do |
|---|---|---|---|
| 0 | | Success. After `migrate`, the process runs at its destination. | |"""

_ERRORS_TAIL = """| 130 | | Interrupted by Ctrl-C. | A move that has begun continues; `mosps` shows where the process ends up. |
| 141 | | The reader closed the output pipe. | |

`mosctl isup`, `mosctl doctor` and `mosctl setup --check` exit with 1 if the answer is no. `mosrun CMD` and `moslab run NODE -- CMD` exit
with the status of CMD (127: not found, 126: cannot be executed, 128+N: killed by signal N).
"""

_OBSTACLES_HEAD = """# Why a process cannot move

`migrate` (exit status 3), `migrate --dry-run` and `mosps` list every reason before anything is changed. *PROGRAM (PID)* may be any process
in the tree, because a process moves with all its descendants. The destination may also refuse, for example if it is blocked, does not admit
the user or lacks memory. Such reasons name the node.

| `migrate` says | why | remedy |
|---|---|---|"""
_PLACES = {"who": "PROGRAM (PID)", "fd": "descriptor N", "what": "…", "other": "…", "pid": "PID"}

_OBJECTS_HEAD = """# What moves, and what does not

These tables list the kernel objects that a process may have. Each object either moves unchanged, moves with the stated difference, or
causes the move to be refused before anything is changed; a refusal links to its reason and remedy. [limits.md](limits.md) has more,
and [sandboxes.md](sandboxes.md) covers a chroot, a mount namespace and a user namespace.

Each row is a small program in `tests/guests/objects`. A test moves it to a second node, to a third and back home, as root and as an
ordinary user, and the program checks its object after each move.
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
    """Return the page of kernel objects, with a table for each subject, from the programs that the tests move."""
    package = "tests.guests.objects"  # of this clone: nothing else needs it
    lines = [_OBJECTS_HEAD.rstrip()]
    for subject, group in groupby(importlib.import_module(f"{package}.catalogue").OBJECTS, lambda o: o.name.partition(".")[0]):
        title = (inspect.getdoc(importlib.import_module(f"{package}.{subject}")) or subject).splitlines()[0].partition(".")[0]
        lines += ["", f"## {title}", "", "| object | moves |", "|---|---|"]
        for o in sorted(group, key=lambda o: (bool(o.refused), bool(o.differs))):
            outcome = f"[no](cannot-move.md#{o.refused})" if o.refused else f"yes, but {o.differs}" if o.differs else "yes"
            lines.append(f"| {_one_line(o.title)} | {_one_line(outcome)} |")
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
