"""Give each mapping in the images its own path, if its file has several.

CRIU reuses one path for all mappings with the same device, inode and mount ID.  On a host these are equal for all of home's bind mounts,
so a writable mapping could be restored through a read-only one.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path

from mig.criu import images, layout
from mig.kernel import procfs


def correct(img: Path, mappings: Mapping[int, Sequence[procfs.Mapping]]) -> None:
    """Patch the images so that these ``mappings`` of named files, by PID, are restored from their paths."""
    if not any(mappings.values()):
        return
    magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    regular = {e.id: e for e in files if e.HasField("reg") and stat.S_ISREG(e.reg.mode) and not e.reg.ext}
    if (remaps := img / "remap-fpath.img").exists():
        for remap in images.read_entries(remaps, layout.image("remap_file_path").remap_file_path_entry)[1]:
            regular.pop(remap.orig_id, None)
    added = dict[tuple[str, int], int]()
    for pid in filter(mappings.get, mappings):
        head, (mm,) = images.read_entries(img / f"mm-{pid}.img", layout.image("mm").mm_entry)
        areas, is_changed = {area.start: area for area in mm.vmas if area.HasField("fdflags")}, False
        for m in mappings[pid]:
            if (area := areas.get(m.start)) is None or (e := regular.get(area.shmid)) is None or images.name_of(e.reg.name) == m.path:
                continue
            if "\\012" in m.path or os.fsencode(m.path).decode(errors="replace") != m.path:
                continue  # maps has escaped the path, or protobuf would reject it
            if (key := (m.path, area.fdflags)) not in added:
                own = type(e).FromString(e.SerializeToString())
                added[key] = own.id = own.reg.id = max(f.id for f in files) + 1
                own.reg.name, own.reg.flags, own.reg.pos = m.path, area.fdflags, 0
                if m.perms[3] == "s":
                    own.reg.ClearField("size")  # a data file may grow
                files.append(own)
            area.shmid, is_changed = added[key], True
        if is_changed:
            images.write_entries(img / f"mm-{pid}.img", head, [mm])
    if added:
        images.write_entries(img / "files.img", magic, files)
