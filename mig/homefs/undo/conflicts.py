"""Whether others have changed what the guest has changed, so that undoing would destroy their work."""

from __future__ import annotations

import os
import stat

from mig.homefs.undo import emptied
from mig.homefs.undo.history import NOTHING, History, path_of
from mig.homefs.undo.places import Place
from mig.homefs.undo.tree import Tree

CHANGED = "somebody else has changed it"


def conflicts(history: History, tree: Tree, *, booted: bool = False) -> list[str]:
    """A line for each path, in plain words.  Notes as ``history.busy`` the directories in which others have changed names.

    ``booted``: since the guest ran, so that /tmp may have been emptied.
    """
    found = dict(history.conflicts)
    for (place, name), key in history.names.items():
        if not place.is_in(history.root):
            continue  # its directory is gone
        path = path_of(place, name)
        try:
            st = tree.look(place, name)
        except OSError as e:
            found.setdefault(place.path(), f"it is not where the guest knew it: {e.strerror}")
            continue
        if (NOTHING if st is None else (st.st_dev, st.st_ino)) != key:
            found.setdefault(path, "somebody else has taken it away" if st is None else "somebody else has put something in its place")
        elif (
            st is not None
            and not stat.S_ISDIR(st.st_mode)
            and (left := history.left.get(key))
            and history.is_changed(left, st.st_ctime_ns, st.st_nlink)
        ):
            found.setdefault(path, CHANGED)
    for place in history.directories:
        if place.is_in(history.root):
            found |= _of_directory(history, tree, place)
    lines = [f"{os.fsdecode(path)}: {why}" for path, why in sorted(found.items()) if not (booted and emptied.is_lost(path))]
    return lines + (emptied.moved_in(history) if booted else [])


def _of_directory(history: History, tree: Tree, place: Place) -> dict[bytes, str]:
    try:
        st = os.stat(tree.fd(place))
        key = st.st_dev, st.st_ino
        if place in history.made:
            for name in os.listdir(f"/proc/self/fd/{tree.fd(place)}"):
                if (place, os.fsencode(name)) not in history.names:
                    return {path_of(place, os.fsencode(name)): "somebody else has made it, in a directory that the guest has made"}
    except OSError as e:
        return {place.path(): f"it is not where the guest knew it: {e.strerror}"}
    if place.key not in (None, key):
        return {place.path(): "somebody else has put another directory in its place"}
    left = history.left.get(key)
    if left is None:
        return {}
    if (left.mode, left.uid, left.gid) != (st.st_mode, st.st_uid, st.st_gid) and not left.busy:
        return {place.path(): "somebody else has changed its permissions or owner"}
    if history.is_changed(left, st.st_ctime_ns, left.links):
        history.busy.add(place)
    return {}
