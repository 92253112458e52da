"""The files of the configuration: the main one, and the drop-ins beside it, ``FILE.d/*.toml`` in the order of their names."""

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
    """One file that was read."""

    file: Path
    text: str
    table: dict[str, Any]

    def place(self, key: str) -> str:
        """``FILE, line N``, where ``key`` is set; without the line when that cannot be told."""
        line = line_of(self.text, key)
        return f"{self.file}, line {line}" if line else str(self.file)


def drop_ins(main: Path) -> Path:
    """The directory of the files that add to ``main``."""
    return main.with_name(main.name + ".d")


def read_all(main: Path, *, needed: bool) -> list[Source]:
    """The main file and its drop-ins; what a later one says wins.  ``needed``: a main file that is missing is an error.

    Raises :class:`BadInput` with the file, and the line where there is one.
    """
    files = [main]
    if not needed and _missing(main):
        files = []
    try:
        # as shells do, a name that begins with a dot is left out: editors leave such files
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
    """One file.  Only one that is ``named`` on the command line may be a pipe: nobody would write to another."""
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
    """At most 300 characters of a message that quotes the file: its beginning and its end."""
    return text if len(text) <= 300 else f"{text[:147]} ... {text[-148:]}"


def _shown(text: str, why: str) -> str:
    """The line that an error of tomllib is about, as what is wrong may not be seen in an editor: a no-break space, a fence of Markdown."""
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
    """The number of the line that sets ``key``, or begins the table of that name; 0 when it cannot be told."""
    if len(key) > config_limits.STRING:
        return 0
    bare = config_limits.structure(text)
    for m in re.finditer(rf"""(?m)^[ \t]*+\[*+[ \t]*+(["']?){re.escape(key)}\1[ \t]*+[].=]""", text):
        at = m.start()
        if bare[at] != "\0" and bare.count("[", 0, at) == bare.count("]", 0, at):  # not inside a string or a list of several lines
            return text.count("\n", 0, at) + 1
    return 0
