"""A screen as plain data: rows of characters, each with a style. It does not depend on curses."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from mig import escaping
from omtools import tables


class Style(StrEnum):
    """The semantic style of a piece of text, which the screen maps to colours and attributes."""

    PLAIN = "plain"
    TITLE = "title"
    HEAD = "head"
    DIM = "dim"
    GOOD = "good"
    WARN = "warn"
    BAD = "bad"
    FREE = "free"
    OWN = "own"
    CURSOR = "cursor"


@dataclass(frozen=True)
class Glyphs:
    """The characters used for drawing. ``blocks[i]`` fills (i + 1)/len of a cell from below."""

    blocks: str
    rule: str
    corner: str
    side: str
    ellipsis: str


UTF8 = Glyphs(blocks="▁▂▃▄▅▆▇█", rule="─", corner="└", side="│", ellipsis="…")
ASCII = Glyphs(blocks="#", rule="-", corner="+", side="|", ellipsis="~")


@dataclass
class Canvas:
    """A grid of cells; what is written outside of them is cut off."""

    width: int
    height: int
    text: list[list[str]] = field(init=False)
    style: list[list[Style]] = field(init=False)

    def __post_init__(self) -> None:
        self.text = [[" "] * self.width for _ in range(self.height)]
        self.style = [[Style.PLAIN] * self.width for _ in range(self.height)]

    def put(self, y: int, x: int, s: str, style: Style = Style.PLAIN) -> None:
        """Write a line of text from column ``x`` of row ``y`` on; what would steer the terminal is escaped.

        A wide character takes two cells, the second of which is empty; a combining one joins the cell before it.
        """
        if not 0 <= y < self.height:
            return
        for c in escaping.shown(s):
            wide = tables.cells(c)
            if not wide and 0 < x <= self.width:
                self.text[y][x - 1] += c
            elif wide and 0 <= x <= self.width - wide:
                self.text[y][x : x + wide] = [c, ""][:wide]
                self.style[y][x : x + wide] = [style] * wide
            x += wide

    def column(self, x: int, y: int, s: str, style: Style = Style.PLAIN) -> None:
        """Write downwards from row ``y``."""
        for i, c in enumerate(s):
            self.put(y + i, x, c, style)

    def paint(self, y: int, style: Style) -> None:
        """Give a whole row one style."""
        if 0 <= y < self.height:
            self.style[y] = [style] * self.width

    def lines(self) -> list[str]:
        """Return the rows as text without trailing blanks."""
        return ["".join(row).rstrip() for row in self.text]


def cut(s: str, width: int, glyphs: Glyphs) -> str:
    """Truncate ``s`` to ``width`` cells, marking the cut with an ellipsis."""
    if tables.cells(s) <= width:
        return s
    return tables.cut(s, max(0, width), glyphs.ellipsis[:width])
