"""A table that omdiscd writes and all processes of the node read. Readers reload it only after it has changed."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any


class Shared[T]:
    """A table in a JSON file. ``form`` and ``parse`` convert it to and from JSON data; ``empty`` is returned while the file is missing."""

    def __init__(self, path: Path, empty: T, form: Callable[[T], Any], parse: Callable[[Any], T]) -> None:
        self.path, self._empty, self._form, self._parse = path, empty, form, parse
        self._stamp: tuple[int, int] | None = None
        self._table = empty

    def write(self, table: T) -> None:
        """Replace the table atomically, unless it is unchanged."""
        if table == self.read():
            return
        fresh = self.path.with_suffix(".new")
        fresh.write_text(json.dumps(self._form(table)))
        os.replace(fresh, self.path)

    def read(self) -> T:
        """Return the current table, which the caller must not modify."""
        try:
            st = self.path.stat()
        except FileNotFoundError:
            return self._empty
        stamp = (st.st_mtime_ns, st.st_ino)
        if stamp != self._stamp:
            self._table = self._parse(json.loads(self.path.read_text()))
            self._stamp = stamp
        return self._table
