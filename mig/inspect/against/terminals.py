"""Obstacles to a move among terminals."""

from __future__ import annotations

import os
from collections.abc import Iterator

from mig.inspect.against.obstacle import Kind, Obstacle, named
from mig.inspect.snapshot import Member, OpenFile, TreeSnapshot
from mig.kernel.tty_devices import DEV_CONSOLE, DEV_PTMX, DEV_TTY, pts_index

KINDS = {
    "session-leader": Kind(
        "{who} is the leader of the session of its terminal, as a login shell is",
        "move the jobs that it starts; start programs without a shell of their own through mosrun",
        "When a session leader leaves its terminal, the kernel hangs the terminal up for all its jobs.",
    ),
    "console": Kind(
        "{who} has the terminal {what}, which is not a pseudo terminal",
        "start it from ssh, tmux, screen or a terminal window, or detach it with setsid",
        "Only pseudo terminals (/dev/pts/N) can be carried over the network; a console or serial line is hardware.",
    ),
    "other-terminal": Kind(
        "{who} has {what} open as {fd}, which is not a pseudo terminal",
        "start it with that descriptor redirected, or from ssh, tmux, screen or a terminal window",
        "Only pseudo terminals (/dev/pts/N) can be carried over the network; a console or serial line is hardware.",
    ),
    "pty-master": Kind(
        "{who} holds the master side of terminal /dev/pts/{what} as {fd} for processes outside of it",
        "move the programs that run inside (its children), not the terminal program itself",
        "Terminal emulators, tmux, screen, script and sshd serve a terminal to processes that would stay behind.",
    ),
}


def is_terminal(rdev: int) -> bool:
    """Whether a character device is a terminal, or the master of one."""
    return pts_index(rdev) >= 0 or rdev in (DEV_TTY, DEV_PTMX, DEV_CONSOLE) or os.major(rdev) == 4


def controlling(scene: TreeSnapshot, m: Member) -> Iterator[Obstacle]:
    """Yield an obstacle if the process's controlling terminal is not a pty, or if the process leads its session."""
    if not m.tty_nr or served_inside(scene, pts_index(m.tty_nr)):
        return
    if pts_index(m.tty_nr) < 0:
        yield Obstacle("console", m, _console_name(m.tty_nr))
    elif m.pid == m.sid and not scene.guest:
        yield Obstacle("session-leader", m)


def opened(scene: TreeSnapshot, m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield an obstacle for an open terminal that is not a pty, or for a pty master that serves processes outside the tree."""
    if f.rdev == DEV_PTMX:
        outside = scene.same.get((m.pid, f.fd), []) + scene.held.get(f"/dev/pts/{f.tty_index}", [])
        if outside:
            yield Obstacle("pty-master", m, str(f.tty_index), named(outside), f.fd)
        return
    if pts_index(f.terminal) < 0 and f.terminal and f.terminal != m.tty_nr:
        yield Obstacle("other-terminal", m, f.target, fd=f.fd)


def _console_name(tty_nr: int) -> str:
    major, minor = os.major(tty_nr), os.minor(tty_nr)
    if major == 4:
        return f"/dev/tty{minor}" if minor < 64 else f"/dev/ttyS{minor - 64}"
    return "/dev/console" if (major, minor) == (5, 1) else f"{major}:{minor}"


def served_inside(scene: TreeSnapshot, index: int) -> bool:
    """Whether the master of this pseudo terminal is held inside the tree, so that the pair moves as one."""
    return index >= 0 and index in scene.served_terminals
