"""Reads the configuration files: the main file, then its drop-ins ``FILE.d/*.toml`` in the order of their names."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from mig import config_limits, escaping, text_files
from mig.errors import BadInput
from mig.records import record


@record(frozen=True)
class Source:
    """One configuration file, with its text and its parsed table."""

    file: Path
    text: str
    table: dict[str, Any]

    def place(self, key: str) -> str:
        """Return ``FILE, line N`` for the line that sets ``key``, or only ``FILE`` if the line is unknown."""
        line = line_of(self.text, key)
        return f"{self.file}, line {line}" if line else str(self.file)


def drop_ins(main: Path) -> Path:
    """Return the drop-in directory of the configuration file ``main``."""
    return main.with_name(main.name + ".d")


def read_all(main: Path, *, needed: bool) -> list[Source]:
    """Read the main file and its drop-ins, in order of increasing precedence. With ``needed``, a missing main file is an error.

    Raises :class:`BadInput` that names the file and, if known, the line.
    """
    files = [main]
    if not needed and _missing(main):
        files = []
    try:
        # skip dot files, as shell globs do: editors leave them behind
        more = [f for f in drop_ins(main).iterdir() if f.suffix == ".toml" and not f.name.startswith(".")]
    except (FileNotFoundError, NotADirectoryError):
        more = []
    except OSError as e:
        raise BadInput(f"cannot read {drop_ins(main)}: {e.strerror}") from e
    files += sorted(more, key=lambda f: f.name)
    if len(files) > config_limits.FILES:
        raise config_limits.over(drop_ins(main), f"{config_limits.FILES} files")
    budget = config_limits.Budget()
    return [_read(f, budget, named=needed and f is main) for f in files]


def _read(file: Path, budget: config_limits.Budget, *, named: bool) -> Source:
    """Read and parse one file. It may be a pipe only if it was ``named`` on the command line; any other pipe would block forever."""
    try:
        if not named and file.is_fifo():
            raise BadInput(f"{file} is a pipe, not a configuration file")
        with file.open("rb") as f:
            data = f.read(budget.bytes + 1)
    except FileNotFoundError:
        raise BadInput(f"there is no configuration file {file}") from None
    except OSError as e:
        raise BadInput(f"cannot read {file}: {e.strerror}") from e
    budget.read(file, len(data))
    text = text_files.utf8(data, str(file))
    budget.parse(file, text)
    try:
        return Source(file, text, tomllib.loads(text))
    except (ValueError, RecursionError) as e:  # ValueError: also a number of more digits than Python reads
        raise BadInput(f"{file} is not TOML: {shortened(str(e))}{_shown(text, str(e))}") from e


def shortened(text: str) -> str:
    """Cut the middle out of a message that quotes a configuration file, so that at most 300 characters remain."""
    return text if len(text) <= 300 else f"{text[:147]} ... {text[-148:]}"


def _shown(text: str, why: str) -> str:
    """Return the line that a tomllib error refers to, escaped, because an editor may hide the culprit (a no-break space, for example)."""
    m = re.search(r"\(at line (\d+), column \d+\)", why)
    lines = text.split("\n")
    line = lines[int(m[1]) - 1].strip("\r") if m and int(m[1]) <= len(lines) else ""
    return f": {escaping.shown(line[:80])}" if line else ""


def _missing(file: Path) -> bool:
    try:
        file.lstat()
    except OSError as e:
        return isinstance(e, FileNotFoundError)
    return False


def line_of(text: str, key: str) -> int:
    """Return the number of the line that sets ``key`` or opens a table of that name, or 0 if there is none."""
    if len(key) > config_limits.STRING:
        return 0
    bare = config_limits.structure(text)
    for m in re.finditer(rf"""(?m)^[ \t]*+\[*+[ \t]*+(["']?){re.escape(key)}\1[ \t]*+[].=]""", text):
        at = m.start()
        if bare[at] != "\0" and bare.count("[", 0, at) == bare.count("]", 0, at):  # not inside a string or a list of several lines
            return text.count("\n", 0, at) + 1
    return 0
