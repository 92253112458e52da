"""An in-memory tree of directories that tracks their paths across renames, creations and removals.  No I/O."""

from __future__ import annotations

from mig.homefs.undo.records import Key


class Directory:
    """A directory in the tree.  The object keeps its identity when the directory is renamed."""

    __slots__ = ("children", "closed", "key", "name", "parent")

    def __init__(self, parent: Directory | None = None, name: bytes = b"") -> None:
        self.parent, self.name = parent, name
        self.children: dict[bytes, Directory] = {}
        self.key: Key | None = None
        """The directory's device and inode, if known."""
        self.closed: set[bytes] = set()
        """Entries that the guest held although its user could not reach them by path; b"" stands for the directory itself."""

    def path(self) -> bytes:
        """Return the directory's current path; for a detached directory, relative to the top of its subtree."""
        names, place = list[bytes](), self
        while place.parent is not None:
            names.append(place.name)
            place = place.parent
        return b"/" + b"/".join(reversed(names))

    def is_in(self, top: Directory) -> bool:
        """Return whether this directory is ``top`` or lies below it."""
        place: Directory | None = self
        while place is not None and place is not top:
            place = place.parent
        return place is top

    def at(self, path: bytes) -> Directory:
        """Return the directory at ``path`` below this one, adding missing ones to the tree."""
        place = self
        for name in path.split(b"/"):
            if name:
                place = place.children.get(name) or place.put(name, Directory())
        return place

    def put(self, name: bytes, place: Directory) -> Directory:
        """Attach ``place`` as the child ``name``, and return it."""
        place.parent, place.name = self, name
        self.children[name] = place
        return place

    def take(self, name: bytes) -> Directory:
        """Detach the child ``name`` and return it."""
        place = self.children.pop(name, None) or Directory()
        place.parent = None
        return place
