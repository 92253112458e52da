"""Translate CRIU's error lines into a cause and a remedy for the user.

Obstacles that can be detected in advance are reported before the freeze (:mod:`mig.inspect.reasons`). This module covers the errors that
only CRIU finds.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from mig import installation


class Cause(NamedTuple):
    """An explanation of a CRIU error. ``says`` completes "could not be moved to n2: ", and ``remedy`` is shown in parentheses."""

    says: str
    remedy: str


_AGAIN = "try again; if it fails in the same way, take another node"
_AT_HOME = "let the program close it, or run it at home"
_FOREIGN_SOCKET = r"ext-unix-sk|External socket|half of stream unix|unix: .*peer"
_KNOWN: tuple[tuple[str, Cause], ...] = (
    (r"lsm types|lsm profile|can't render profile", Cause(
        "its AppArmor or SELinux profile cannot be set there", "load the same profile on that node, or take another node")),
    (r"Can't get rlimit|prlimit.*not permitted", Cause(
        "root lacks CAP_SYS_RESOURCE on this node", "{helpers} there, for the shim that does without it")),
    (r"Connected TCP socket|tcp-established|sk queue|inet:", Cause(
        "one of its network connections cannot be carried", "try again, or wait until it is over")),
    (_FOREIGN_SOCKET, Cause(
        "it has a unix socket to a process that stays behind", "close the connection, or move both ends together as one tree")),
    (r"Can't lookup mount", Cause(
        "it has a file open from another mount namespace", "start the program, and its redirections, from inside the node")),
    (r"io_uring", Cause("it uses io_uring", "start it with mosrun, or with UV_USE_IO_URING=0 (Julia and others that use libuv)")),
    (r"packetized mode for pipes", Cause("it has a pipe that carries packets (O_DIRECT)", _AT_HOME)),
    (r"OOM storing pipe", Cause("it has more than 1024 pipes, which is CRIU's limit", "try again when it has fewer, or run it at home")),
    (r"Can't dump file \d+ of that type", Cause("it has a device or a kind of file open that cannot be moved", _AT_HOME)),
    (r"ghost file .* increase limit", Cause(
        "a deleted file that it has open is too large to travel (limit 64 MiB)", "let the program close it, or give it a name again")),
    (r"(Can't stat path|Can't link remap|Can't open file .* on restore).*Permission denied", Cause(
        "root cannot reach one of its files, as on NFS with root_squash",
        "let its processes have the same user and groups, no sandbox, and access to its files, or keep those on a local disk")),
    (r"Can't open file .* on restore: Too many open files", Cause(
        "it has too many files open: home's file server needs two or more descriptors for each",
        "raise omdiscd's hard limit at home (LimitNOFILE), or run it at home")),
    (r"Unaccessible path opened|bad size|bad mode|bad build-ID|Can't open file .* on restore", Cause(
        "a file that it has open changed during the move, or differs there",
        "try again, and do not replace the program's files meanwhile")),
    (r"Dump eventpoll", Cause(
        "its epoll watches a file whose descriptor it has closed, and that another process still has open",
        "try again when that has closed it too, or run it at home")),
    (r"Can't fork for|do not match expected|File exists", Cause("a pid of the process is taken in the cell", _AGAIN)),
    (r"xsave|CPU (capabilities|features|instruction)|cpu: ", Cause(
        "the CPUs differ", "move between machines of one kind, or start the program with `mosrun --anywhere`")),
    (r"outside of its pid namespace|dangling tty|shell-job|tty: |Can't find session", Cause(
        "its terminal or session cannot be carried", "start it without that terminal (setsid, output to a file), or run it at home")),
    (r"file locks are hold|file-locks", Cause(
        "it shares a file lock with a process that stays behind", "try again when the lock is free, or run it at home")),
    (r"found while seizing", Cause("one of its processes exited at that moment", "try again")),
    (r"Can't chose service_fd_base", Cause(
        "one of its descriptors is too close to the limit for CRIU's own", "start it with a lower `ulimit -n`")),
    (r"Can't seize|SEIZE|traced by|Unable to attach|ptrace", Cause(
        "another program traces it, such as a debugger or strace", "detach that first")),
    (r"[Nn]ested \w+ namespace|namespace.*not support", Cause(
        "it lives in namespaces of its own, as in a container", "run it at home")),
    (r"epoll: Can't add event.*not permitted", Cause(
        "it waits for a regular file with epoll, which works only on a host", "take another node, or let it close the file")),
    (r"Can't splice all pages", Cause(
        "part of its memory cannot be read, as when a protection key denies its main thread access", "try again, or run it at home")),
    (r"bfd buffer is too small", Cause(
        "its list of groups, or another line of its /proc files, exceeds CRIU's 4 KiB", "start it with fewer groups, or run it at home")),
    (r"seccomp", Cause("it has a seccomp filter that CRIU cannot carry", "run it at home")),
    (r"userfaultfd|UFFD|uffd", Cause(
        "userfaultfd is not allowed on that node", "see `mosctl doctor` there, or take `migrate --mode full`")),
    (r"No space left", Cause("the disk or tmpfs for the images is full", "free some space in /run or /var/tmp on both nodes")),
    (r"Cannot allocate memory", Cause("there is not enough memory", "free some on both nodes, or take another node")),
)  # fmt: skip

_REPORT = "run it at home, or try another node; if you report it: the log of this move is in /run/mig/log of both nodes"
_UNKNOWN = {
    "dump": Cause("it has or does something that cannot be saved", _REPORT),
    "restore": Cause("part of its state could not be recreated there", _REPORT),
}


def is_foreign_socket(line: str) -> bool:
    """Return whether a CRIU error line is about a unix socket whose peer is outside the tree."""
    return re.search(_FOREIGN_SOCKET, line) is not None


def cause(line: str, doing: str) -> Cause:
    """Return the explanation of a CRIU error line. ``doing`` is ``dump`` or ``restore``."""
    found = next((c for pattern, c in _KNOWN if re.search(pattern, line)), _UNKNOWN[doing])
    return found._replace(remedy=found.remedy.replace("{helpers}", installation.remedy("helpers")))
