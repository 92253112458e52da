"""Choose a move's memory transfer mode from what both nodes support, the process and the caller's wish. No I/O.

In order of preference:

* ``pre-copy``: pages are sent while the process runs, and pages dirtied meanwhile follow after the resume.
* ``post-copy``: memory is hidden from the dump, and follows after the resume.
* ``full``: all memory is dumped, sent and restored during the pause.

``pre-copy-only`` is like ``pre-copy``, but sends the remaining dirty pages during the pause, so that nothing stays on the source.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from mig import installation

Mode = Literal["pre-copy", "pre-copy-only", "post-copy", "full"]
MODES = ("auto", "pre-copy", "pre-copy-only", "post-copy", "full")
LEAVING = "leaving"
"""The mode requested when the node may shut down after its guests leave, so that no memory may stay behind. Users cannot name it."""
_GOES_DOWN = "its node may go down, so all memory must move at once"
MEMORY_FILE = "it uses /proc/self/mem, which cannot wait for a missing page"
WORTH_HIDING = 3 << 20
"""The least memory, in bytes, that is worth hiding from the dump. Below it, hiding costs more than dumping."""
FOR_EACH = 64 << 10
"""Bytes added to :data:`WORTH_HIDING` for each further process, because the pager must set up each one."""
WORTH_PRECOPY = 64 << 20
"""The least memory, in bytes, that is worth pre-copying. For a process with network sockets the threshold is :data:`WORTH_HIDING`,
because its peers would wait during its first page faults.
"""


class Situation(NamedTuple):
    """The facts that determine the transfer mode.

    * ``hideable``: bytes of memory that can be hidden from the dump.
    * ``record_locks``: the process holds POSIX locks.
    * ``lazy``: this node has userfaultfd and CRIU's lazy restore.
    * ``no_shim``: why memory cannot be hidden from CRIU, or pages cannot be sent.
    * ``connected``: the process has network sockets.
    * ``memory_file``: a process has ``/proc/PID/mem`` open (:func:`mig.kernel_files.is_memory`).

    This is no dataclass because ``migrate`` imports this module, and would take a quarter longer to start.
    """

    hideable: int
    record_locks: bool = False
    lazy: bool = True
    no_shim: str = ""
    connected: bool = False
    processes: int = 1
    memory_file: bool = False


def choose(wanted: str, s: Situation) -> tuple[Mode, str]:
    """Return the transfer mode, and why no better one was chosen ("" if it is the best or was requested)."""
    if wanted == "full":
        return "full", ""
    if not s.lazy:
        return "full", "userfaultfd or CRIU's lazy restore is missing on this node"
    if s.no_shim:
        return "full", f"{s.no_shim}: {installation.remedy('helpers')} on this node"
    if s.record_locks:
        return "full", "it holds record locks, which CRIU does not restore beside lazy pages"
    if wanted in ("auto", LEAVING) and s.hideable < WORTH_HIDING + FOR_EACH * (s.processes - 1):
        return "full", f"only {s.hideable >> 20} MiB of its memory can be left out of the dump"
    if s.memory_file and wanted != "pre-copy-only":
        return "full" if s.hideable < WORTH_PRECOPY else "pre-copy-only", MEMORY_FILE
    if wanted == "post-copy":
        return "post-copy", ""
    if wanted in ("pre-copy-only", LEAVING):
        if wanted == LEAVING and s.hideable < WORTH_PRECOPY:
            return "full", f"only {s.hideable >> 20} MiB could be sent before the freeze, and {_GOES_DOWN}"
        return "pre-copy-only", _GOES_DOWN if wanted == LEAVING else ""
    if wanted == "auto" and s.hideable < WORTH_PRECOPY and not s.connected:
        return "post-copy", f"only {s.hideable >> 20} MiB could be sent before the freeze"
    return "pre-copy", ""
