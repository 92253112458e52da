"""Infer from the command line of a well-known program whether it depends on device numbers (``st_dev``). No I/O."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import dropwhile, pairwise, takewhile

_ONE_FILE_SYSTEM = {
    "-xdev", "--xdev", "-one-file-system", "--one-filesystem", "--same-filesystem", "--exclude-other-filesystems", "--cross-fs=no",
}  # fmt: skip
_OWN_SPELLING: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(("cp", "du", "rsync", "tree", "ncdu", "restic", "borg", "rclone"), ("x",)),
    **dict.fromkeys(("fd", "fdfind"), ("", "--mount")), "find": ("", "-mount"), "pax": ("X",), "ag": ("", "--one-device"),
}  # fmt: skip
"""The short and long options that mean ``--one-file-system`` only to these programs."""
_ALWAYS = {"tar", "du", "find", "cpio", "pax", "mksquashfs", "bsdtar", "ncdu", "fdupes", "jdupes", "rdfind", "hardlink", "restic"}
"""Programs that always identify hard links, or the directories that they return to, by device and inode."""
_WITH_OPTION = {
    "cp": ("aRrd", "--archive", "--recursive"), "rm": ("Rr", "--recursive"), "chmod": ("R", "--recursive"), "chown": ("R", "--recursive"),
    "chgrp": ("R", "--recursive"), "rsync": ("H", "--hard-links"), "tail": ("F", "--follow=name"),
}  # fmt: skip
"""Programs that compare devices when given one of these short or long options. ``tail -F`` would take its file for a new one."""


def stays_on_one_filesystem(argv: Sequence[str]) -> bool:
    """Whether the program was told not to cross mount points."""
    name, options = _parse(argv)
    if name in _OWN_SPELLING and _has(options, *_OWN_SPELLING[name]):
        return True
    return any(o in _ONE_FILE_SYSTEM or (o.startswith("--one-f") and "--one-file-system".startswith(o)) for o in options)


def compares_devices(argv: Sequence[str]) -> bool:
    """Whether the program compares device numbers that it has remembered."""
    name, options = _parse(argv)
    return name in _ALWAYS or (name in _WITH_OPTION and _has(options, *_WITH_OPTION[name])) or stays_on_one_filesystem(argv)


def operands(argv: Sequence[str]) -> list[str]:
    """Return every path, relative to the working directory, that the command line may name as a starting point."""
    paths = [a for a in argv[1:] if not a.startswith("-")]
    bases = [b for a, b in pairwise(argv) if a in ("-C", "--directory")]  # of tar
    bases += [a.removeprefix(o) for a in argv for o in ("-C", "--directory=") if a.startswith(o) and a != o]
    return [".", *paths, *bases, *(os.path.join(base, path) for base in bases for path in paths)]


def _parse(argv: Sequence[str]) -> tuple[str, list[str]]:
    if argv and os.path.basename(argv[0]).startswith("python"):  # the program is its script or module
        argv = list(dropwhile(lambda a: a.startswith("-") and a not in ("-", "-c"), argv[1:]))
    options = [a for a in takewhile(lambda a: a != "--", argv[1:]) if a.startswith("-")]
    return os.path.basename(argv[0]) if argv else "", options


def _has(options: Sequence[str], letters: str, *long: str) -> bool:
    return any(o in long or (not o.startswith("--") and not set(letters).isdisjoint(o)) for o in options)
