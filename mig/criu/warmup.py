"""Dummy images on which a helper runs its image-handling code once before the pause.

Helpers are forked, so the first run of any code takes a page fault for each object that it touches, and is three times slower than the
next.
"""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Iterator
from functools import cache
from typing import Any

from mig.criu import layout
from mig.criu.images import packed

PID = 2
_FILE = 1


@contextlib.contextmanager
def images(beside: str) -> Iterator[str]:
    """Yield a temporary subdirectory of ``beside`` that contains the dummy images. Raises ``OSError``."""
    directory = f"{beside}/rehearsal-{os.urandom(4).hex()}"
    os.mkdir(directory, 0o700)
    try:
        for name, contents in made().items():
            with open(f"{directory}/{name}.img", "wb") as f:
                f.write(contents)
        yield directory
    finally:
        for name in os.listdir(directory):
            os.unlink(f"{directory}/{name}")
        os.rmdir(directory)


@cache
def made() -> dict[str, bytes]:
    """Return the contents of each dummy image by name. Raises ``ImportError``."""
    of = layout.image
    entries = {
        "inventory": [of("inventory").inventory_entry(root_ids={})],
        "pstree": [of("pstree").pstree_entry(pid=PID, threads=[PID])],
        "files": [of("fdinfo").file_entry(id=_FILE, type=of("fdinfo").REG, reg={"id": _FILE, "name": "/", "size": 0})],
        f"fdinfo-{PID}": [of("fdinfo").fdinfo_entry()],
        f"core-{PID}": [of("core").core_entry(tc={"comm": ""}, thread_core={"creds": {"uid": 0}})],
        f"ids-{PID}": [of("core").task_kobj_ids_entry()],
        f"fs-{PID}": [of("fs").fs_entry()],
        f"mm-{PID}": [of("mm").mm_entry(exe_file_id=_FILE, vmas=[{"shmid": _FILE, "fdflags": 0}])],
        f"pagemap-{PID}": [of("pagemap").pagemap_head(), of("pagemap").pagemap_entry()],
    }
    magic = {"inventory": struct.pack("<I", layout.magic("INVENTORY"))}
    return {name: magic.get(name, bytes(8)) + packed(map(_whole, its)) for name, its in entries.items()}


def _whole(entry: Any) -> Any:
    """Fill an entry's missing required fields with defaults so that it can be serialized, and return it."""
    while missing := entry.FindInitializationErrors():
        for path in missing:
            *way, name = path.split(".")
            part = entry
            for step in way:
                field, _, index = step.partition("[")
                part = getattr(part, field)[int(index[:-1])] if index else getattr(part, field)
            if part.DESCRIPTOR.fields_by_name[name].message_type is None:
                setattr(part, name, getattr(part, name))
            else:
                getattr(part, name).SetInParent()
    return entry
