"""Directories by where they are, while they are renamed, made and removed.  No I/O."""

from __future__ import annotations

from mig.homefs.undo.records import Key


class Place:
    """A directory.  It stays the same one wherever it is moved to."""

    __slots__ = ("children", "closed", "key", "name", "parent")

    def __init__(self, parent: Place | None = None, name: bytes = b"") -> None:
        self.parent, self.name = parent, name
        self.children: dict[bytes, Place] = {}
        self.key: Key | None = None
        """Its inode, where that is known."""
        self.closed: set[bytes] = set()
        """Names in it that the guest held although its user could not reach them by path; b"": the directory itself."""

    def path(self) -> bytes:
        """Where it is now; relative for one that is nowhere."""
        names, place = list[bytes](), self
        while place.parent is not None:
            names.append(place.name)
            place = place.parent
        return b"/" + b"/".join(reversed(names))

    def is_in(self, top: Place) -> bool:
        """Whether it can be reached from there."""
        place: Place | None = self
        while place is not None and place is not top:
            place = place.parent
        return place is top

    def at(self, path: bytes) -> Place:
        """What is below this one."""
        place = self
        for name in path.split(b"/"):
            if name:
                place = place.children.get(name) or place.put(name, Place())
        return place

    def put(self, name: bytes, place: Place) -> Place:
        """``place`` gets this name."""
        place.parent, place.name = self, name
        self.children[name] = place
        return place

    def take(self, name: bytes) -> Place:
        """The one with this name, which is nowhere now."""
        place = self.children.pop(name, None) or Place()
        place.parent = None
        return place
