"""Processes that would notice another device number (``st_dev``) of their files; found by :mod:`mig.inspect.device_users`."""

from __future__ import annotations

from mig.inspect.against.obstacle import Kind

KINDS = {
    "tree-walk": Kind(
        "{who} is walking the directory tree {what}, whose device number would change",
        "move it when it has finished, or start it on the other node (mosrun -N)",
        "A program that walks a tree compares device numbers to find mount points, hard links and its way back, and would skip files. The "
        "number changes when a process leaves home or returns, and between hosts if it is taken there. A move waits 3 s for the walk "
        "to end.",
    ),
    "compares-devices": Kind(
        "{who} compares the device numbers of files, which would change",
        "move it when it has finished, or start it on the other node (mosrun -N)",
        "The same for programs that are known by their command line: tar, du, find, cpio, pax, mksquashfs, bsdtar, ncdu, fdupes, jdupes, "
        "rdfind, hardlink, restic, recursive cp, rm, chmod, chown and chgrp, rsync -H, tail -F, and all with "
        "--one-file-system or its like.",
    ),
    "hdf5": Kind(
        "{who} writes the HDF5 file {what} ({fd}), which it recognizes by a device number that would change",
        "move it while the file is closed, or start it on the other node (mosrun -N)",
        "The library would take the file for another one when it is opened a second time. A job started with -A is saved and restarted "
        "all the same.",
    ),
}
