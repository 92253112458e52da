"""Installed software: the directories, links and code below ``/usr`` and ``/opt`` that a host may cache for a minute.

Most of a job's lookups are for these, and they rarely change.  A change invalidates them like any other node, so the timeout matters only
while the host is unreachable.  ``/usr`` and ``/opt`` themselves keep the usual timeout, after which every absolute path waits for home.
"""

from __future__ import annotations

import os
import re
import stat
import sys
import time

from mig.homefs.node import Node
from mig.homefs.node_index import ROOT_ID
from mig.homefs.special.code_files import is_code
from mig.kernel import procfs

QUIET_S = 600.0
"""Seconds for which a file or directory must have been unchanged."""
_OTHERS_WRITE, _EXECUTABLE = 0o022, 0o111
_LIBRARY = re.compile(rb"/etc/ld\.so|.*\.(so(\.\d+)*|pyc)$")
_SYSTEM = re.compile(rb"/(usr(?!/local/s?bin/)|s?bin|lib\w*)/")
_INTERPRETER = tuple(os.fsencode(os.path.realpath(prefix)) + b"/lib" for prefix in (sys.prefix, sys.base_prefix))


def is_top(directory: Node) -> bool:
    """Return whether software is installed below ``directory``."""
    return directory.parent == ROOT_ID and directory.name in (b"usr", b"opt")


def is_below_top(node: Node, above: Node | None) -> bool:
    """Return whether only root can change the path from ``/usr`` or ``/opt`` to ``node``, which is in the directory ``above``."""
    if above is None or not node.has_stable_name or node.lent or node.virtual:
        return False
    mode, owner, _ = above.passable
    return (above.is_below_top or is_top(above)) and not owner and not mode & _OTHERS_WRITE


def is_on_path(node: Node) -> bool:
    """Return whether ``node`` is installed software, or a directory that may lead to some."""
    return node.is_installed or (not node.regular and (node.is_below_top or is_top(node)))


def is_installed(node: Node, st: os.stat_result) -> bool:
    """Return whether ``node``, which has the attributes ``st``, is installed software.  Data is not, because it is rewritten in place."""
    if not node.is_below_top or st.st_uid or time.time() - st.st_mtime < QUIET_S:
        return False
    if not stat.S_ISLNK(st.st_mode) and st.st_mode & _OTHERS_WRITE:
        return False
    return not node.regular or node.is_code or node.name.endswith(b".py") or bool(st.st_mode & _EXECUTABLE)


def is_widely_read(fd: int) -> bool:
    """Return whether so many programs at home may open the file ``fd`` that they must not wait for the server's permission.

    These are root's libraries, and its files in system directories except for data that has changed lately.  The interpreter's libraries
    count whoever owns them: dlopen(3) keeps the interpreter lock, which the server needs to permit its own open.
    """
    path = os.fsencode(procfs.readlink(f"/proc/self/fd/{fd}"))
    if _LIBRARY.match(path):
        return not os.fstat(fd).st_uid or path.startswith(_INTERPRETER)
    if not _SYSTEM.match(path) or (st := os.fstat(fd)).st_uid:
        return False
    return time.time() - st.st_mtime >= QUIET_S or bool(st.st_mode & _EXECUTABLE) or is_code(os.path.basename(path), ())
