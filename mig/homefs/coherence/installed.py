"""Installed software: the directories, links and code that a host may cache for a minute.

It is root's and lies below ``/usr`` or ``/opt``, or lies in an *environment*: a directory that a package manager maintains for any user.

Most of a job's lookups are for these, and they rarely change.  A change invalidates them like any other node, so the timeout matters only
while the host is unreachable.  The top directories keep the usual timeout, after which every absolute path waits for home.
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
_ENVIRONMENT = re.compile(rb"(site|dist)-packages|node_modules|\.(pyenv|rbenv|nvm|rustup|julia)|.*-linux-gnu-library|cpython-.*-linux-.*")
"""The directories of pip and npm, of version managers, of R's packages and of uv's interpreters."""
_SOURCE = re.compile(rb".*\.(py|pth|go|s|rs|jl|ji|rd[bsx])|package\.json")
_LIBRARY = re.compile(rb"/etc/ld\.so|.*\.(so(\.\d+)*|pyc)$")
_SYSTEM = re.compile(rb"/(usr(?!/local/s?bin/)|s?bin|lib\w*)/")
_INTERPRETER = tuple(os.fsencode(os.path.realpath(prefix)) + b"/lib" for prefix in (sys.prefix, sys.base_prefix))


def is_top(directory: Node) -> bool:
    """Return whether software is installed below ``directory``."""
    return directory.parent == ROOT_ID and directory.name in (b"usr", b"opt")


def classify(node: Node, above: Node | None, st: os.stat_result) -> None:
    """Record whether ``node``, which is in the directory ``above`` and has the attributes ``st``, is installed software."""
    if above is None or not node.has_stable_name or node.lent or node.virtual:
        node.is_below_top = node.is_environment = node.is_installed = False
        return
    mode, owner, _ = above.passable
    node.is_below_top = (above.is_below_top or is_top(above)) and not owner and not mode & _OTHERS_WRITE
    node.is_environment = stat.S_ISDIR(st.st_mode) and (above.is_environment or _begins_environment(node))
    is_systems = node.is_below_top and not st.st_uid and (stat.S_ISLNK(st.st_mode) or not st.st_mode & _OTHERS_WRITE)
    node.is_installed = (is_systems or above.is_environment) and time.time() - st.st_mtime >= QUIET_S
    if node.is_installed and node.regular:  # data is not, because it is rewritten in place
        node.is_code = node.is_code or _SOURCE.fullmatch(node.name) is not None
        node.is_installed = node.is_code or bool(st.st_mode & _EXECUTABLE)


def _begins_environment(directory: Node) -> bool:
    if _ENVIRONMENT.fullmatch(directory.name):
        return True
    return os.access("conda-meta", os.F_OK, dir_fd=directory.fd, effective_ids=True, follow_symlinks=False)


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
