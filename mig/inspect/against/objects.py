"""Obstacles to a move among anonymous inodes: eventfd, epoll, inotify, io_uring and other kernel objects."""

from __future__ import annotations

from collections.abc import Iterator

from mig.inspect.against.obstacle import Kind, Obstacle, named
from mig.inspect.snapshot import Member, OpenFile, TreeSnapshot

CARRIED = {"[eventpoll]", "[eventfd]", "[signalfd]", "[timerfd]", "[pidfd]"}
"""The kinds of anonymous inode that CRIU can dump and restore."""
WATCHES = {"inotify": "inotify", "[inotify]": "inotify", "[fanotify]": "fanotify"}

KINDS = {
    "io_uring": Kind(
        "{who} uses io_uring in a way that cannot be saved ({fd})",
        "start it with mosrun, or with UV_USE_IO_URING=0 (Julia and others that use libuv)",
        "An io_uring can move if only one process has it, that process has no ulimit -v, nothing is registered with it, and no epoll "
        "or kernel thread watches it.",
    ),
    "kernel-object": Kind(
        "{who} holds a kernel object that cannot be moved, {what} ({fd})",
        "let it finish that work, or run it at home",
        "userfaultfd, bpf, perf, file system contexts and the like exist only inside this machine's kernel.",
    ),
    "file-watch": Kind(
        "{who} watches files for changes ({what}, {fd})",
        "stop the watching (tail: use ---disable-inotify, with three dashes, and -f instead of -F), or run it at home",
        "Notifications about changes at home do not reach other nodes.",
    ),
    "pidfd": Kind(
        "{who} holds a pidfd ({fd}) of process {what} outside of its tree",
        "close it, or move the parent that holds both",
        "The other process stays here.",
    ),
    "semaphore": Kind(
        "{who} has an eventfd that is a semaphore ({fd})",
        "run it at home",
        "CRIU recreates it as an ordinary eventfd, whose first read returns the whole count instead of one.",
    ),
    "shared-object": Kind(
        "{who} shares {what} ({fd}) with {other}, which would stay",
        "move the parent of both as one tree, or run it at home",
        "An eventfd, timerfd, signalfd or epoll instance is one object and cannot be on two machines at once.",
    ),
}


def opened(scene: TreeSnapshot, m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield the obstacle, if any, that a descriptor of an anonymous inode presents."""
    name = f.target.removeprefix("anon_inode:")
    if name == "[io_uring]":
        holders = sum(1 for other in scene.members for g in other.files if g.target == f.target and g.ino == f.ino)
        if not f.ring or holders > 1 or (m.pid, f.fd) in scene.same:
            yield Obstacle("io_uring", m, fd=f.fd)
    elif name in WATCHES:
        yield Obstacle("file-watch", m, WATCHES[name], fd=f.fd)
    elif name not in CARRIED:
        yield Obstacle("kernel-object", m, name.strip("[]"), fd=f.fd)
    elif name == "[pidfd]" and f.watched_pid > 0 and f.watched_pid not in scene.pids:
        yield Obstacle("pidfd", m, str(f.watched_pid), fd=f.fd)
    elif f.semaphore:
        yield Obstacle("semaphore", m, fd=f.fd)
    elif same := scene.same.get((m.pid, f.fd)):
        yield Obstacle("shared-object", m, name.strip("[]"), named(same), f.fd)
