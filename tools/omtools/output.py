"""Output helpers that all commands share: exit codes, errors on stderr, JSON, and tables that fit the terminal."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from mig import escaping
from mig.errors import BadInput, MigError, NoDaemon

if TYPE_CHECKING:
    import argparse

EXIT_CODES = """exit status:
  0 done   2 bad input   3 cannot move, every reason is listed   4 failed and rolled back   5 outcome unknown
  6 not permitted   7 no omdiscd answers on this machine"""

Column = tuple[str, str, Callable[[Any], str]]
"""A table column: its header, its alignment (``<`` or ``>``), and a function that gives a row's text."""

_NEWER_OPTIONS = ("--for",)
"""Options that begin like an older one of the same command. Scripts may abbreviate the older one."""


class _NoColors:
    def __getattr__(self, name: str) -> str:
        return ""


def parser(prog: str, description: str, status: str = EXIT_CODES) -> argparse.ArgumentParser:
    """Create an argument parser with --version, and with the exit codes ``status`` at the end of its help. Wrong usage exits with 2."""
    import argparse

    from mig import __version__

    class Formatter(argparse.RawDescriptionHelpFormatter):
        def __init__(self, prog: str) -> None:
            """Pass the width explicitly, because argparse would import shutil to find it."""
            super().__init__(prog, width=(int(os.environ.get("COLUMNS") or 0) or _terminal_width() or 80) - 2)

        if sys.version_info < (3, 15):

            def _set_color(self, color: bool) -> None:
                """Use no colors. argparse would import its themes for every command, which takes a sixth of the start-up time."""
                self._theme, self._decolor = _NoColors(), str

        def _fill_text(self, text: str, width: int, indent: str) -> str:
            """Keep the line breaks in ``text``, and wrap only the lines that are too long."""
            import textwrap

            lines = [textwrap.wrap(x, width, subsequent_indent=" " * (len(x) - len(x.lstrip()))) or [""] for x in text.splitlines()]
            return "\n".join(indent + part for line in lines for part in line)

    class Parser(argparse.ArgumentParser):
        def __init__(self, **options: Any) -> None:
            super().__init__(**{"formatter_class": Formatter, "suggest_on_error": False, **options})  # for the verbs' parsers too

        def error(self, message: str) -> NoReturn:
            super().error(escaping.shown(_shorter(message)))

        def _get_option_tuples(self, option_string: str) -> Any:
            """Resolve an ambiguous abbreviation to the option that it meant before a newer one was added."""
            found = super()._get_option_tuples(option_string)
            return [match for match in found if match[1] not in _NEWER_OPTIONS] or found

    p = Parser(prog=prog, description=description, epilog=status)
    p.add_argument("--version", action="version", version=f"{prog} {__version__}")
    return p


def _shorter(message: str) -> str:
    """Replace a long list of choices in argparse's "invalid choice" error with the closest matches."""
    import difflib
    import re

    m = re.fullmatch(r"argument [^:]+: invalid choice: '(.*)' \(choose from (.*)\)", message)
    choices = re.findall(r"[\w-]+", m[2]) if m else []
    if m is None or len(choices) < 8:
        return message
    near = " or ".join(difflib.get_close_matches(m[1], choices, 3, 0.5))
    return f"there is no '{m[1]}'; {f'did you mean {near}? ' if near else ''}--help lists all"


def process_number(text: str) -> int:
    """Parse a PID argument for argparse. Values of 0 and below pass, so that the command can report them in JSON too."""
    import argparse

    try:
        return int(text)
    except ValueError:
        job = f"; for a job of the shell: $(jobs -p {text})" if text.startswith("%") else ""
        raise argparse.ArgumentTypeError(f"'{escaping.shown(text)}' is not a process ID{job}") from None


def run(tool: Callable[[], int], prog: str, *, json: bool = False) -> int:
    """Run a tool's body and turn what it raises into its exit status and lines on stderr (with ``json``: an object on stdout too)."""
    from omtools.client import Lost

    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # a terminal of another encoding lacks some letters of a name
    try:
        try:
            return tool()
        except Lost as e:
            raise NoDaemon(f"the connection to omdiscd broke: {e}", hint="ask again; mosps shows what runs where") from e
        finally:
            sys.stdout.flush()
    except MigError as e:
        complain(e, prog)
        if json:
            print_json({"error": e.to_wire()})
        return e.exit_code
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        # the reader of our output has seen enough; Python must not complain about it at its end
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 141


def complain(e: MigError, prog: str) -> None:
    """Print error ``e`` on stderr, prefixed with the command's name."""
    lines = [plain(line) for line in e.lines()]
    print(f"{prog}: {lines[0]}", *lines[1:], sep="\n", file=sys.stderr)


def print_json(value: Any, *, line: bool = False) -> None:
    """Print ``value`` as indented JSON, or with ``line`` on a single line, for streams."""
    import json

    print(json.dumps(_exact(value), indent=None if line else 2, default=_plain), flush=line)


def _exact(value: Any) -> Any:
    """Make strings with undecodable bytes fit for JSON: replace those bytes with U+FFFD, and add the raw bytes under the key plus
    ``_b64``.
    """
    if isinstance(value, dict):
        out = {}
        for k, v in value.items():
            out[k] = _exact(v)
            if isinstance(v, str) and not escaping.is_text(v):
                out[f"{k}_b64"] = _base64(v)
            elif isinstance(v, list) and any(isinstance(x, str) and not escaping.is_text(x) for x in v):
                out[f"{k}_b64"] = [_base64(x) if isinstance(x, str) else None for x in v]
        return out
    if isinstance(value, list | tuple):
        return [_exact(v) for v in value]
    return escaping.text(value) if isinstance(value, str) else value


def _base64(name: str) -> str:
    import base64

    return base64.b64encode(escaping.raw(name)).decode()


def _plain(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


def no_such_node(name: str, known: Sequence[str]) -> NoReturn:
    """Raise :class:`BadInput` for the unknown node ``name``, listing the ``known`` ones."""
    raise BadInput(f"no node {name} is known here", hint=f"known: {', '.join(known) or 'none'}")


def table(rows: Sequence[Mapping[str, Any]], columns: Sequence[Column]) -> None:
    """Print rows in columns.  On a terminal they fit its width: long texts are cut, and then the last columns left out."""
    from omtools import tables

    cells = [[plain(text(r)) for _, _, text in columns] for r in rows]
    print(*tables.lines([head for head, _, _ in columns], [align for _, align, _ in columns], cells, _terminal_width()), sep="\n")


def paragraph(text: str) -> None:
    """Print a long text in full, wrapped to the terminal's width if there is one."""
    import textwrap

    width = _terminal_width()
    print(textwrap.fill(plain(text), width, subsequent_indent="  ", break_on_hyphens=False) if width else plain(text))


def plain(text: str) -> str:
    """Escape newlines and control characters in untrusted text, such as a program's name."""
    return escaping.shown(text)


def _terminal_width() -> int | None:
    try:
        return os.get_terminal_size(1).columns or None
    except OSError:
        return None  # not a terminal: whole lines, for other programs


def accepts(node: Mapping[str, Any]) -> str:
    """Return the ACCEPTS column for a node: "yes", or "no" with the reason. A dead or departed node never shows "yes"."""
    if node.get("accepting", True):
        return "yes" if node.get("state") not in ("dead", "left") else ""
    return f"no{': ' + node['why_not'] if node.get('why_not') else ''}"


def size(n: float) -> str:
    """Format a byte count, such as 640K or 1.5G."""
    for unit in ("B", "K", "M", "G"):
        if abs(n) < 1024:
            return f"{n:.0f}{unit}" if n >= 10 or unit == "B" else f"{n:.1f}{unit}"
        n /= 1024
    return f"{n:.1f}T"


def duration(seconds: float) -> str:
    """Format CPU time as ps does: 0:05, 12:07, 3:00:00."""
    minutes, s = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{s:02}" if hours else f"{minutes}:{s:02}"


def milliseconds(ms: float) -> str:
    """Format a duration given in milliseconds, such as 45 ms or 1.2 s."""
    return f"{ms:.0f} ms" if ms < 1000 else f"{ms / 1000:.1f} s"
