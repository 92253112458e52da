"""Obstacles to a move in the processes themselves, regardless of what they have open."""

from __future__ import annotations

import signal
from collections.abc import Iterator

from mig.inspect.against.files import GHOST_LIMIT
from mig.inspect.against.obstacle import Kind, Obstacle
from mig.inspect.snapshot import Member, TreeSnapshot

KINDS = {
    "init": Kind(
        "{who} is the init process of this system",
        "move one of its children instead",
        "Process 1 reaps all others; the machine cannot run without it.",
    ),
    "kernel-thread": Kind(
        "{who} is a kernel thread",
        "choose a user process",
        "A kernel thread has no memory of its own; it is part of this machine's kernel.",
    ),
    "zombie": Kind(
        "{who} has ended already and waits for its parent to collect its exit status",
        "nothing is left to move",
        "A zombie is an entry in the process table.",
    ),
    "dead-leader": Kind(
        "the main thread of {who} has ended while other threads run on",
        "it cannot be moved while it runs like this",
        "CRIU cannot dump a process whose first thread is gone.",
    ),
    "hidden": Kind(
        "{who} cannot be inspected by omdiscd, because it has privileges that omdiscd does not have",
        "give omdiscd the same capabilities, or run the program with fewer",
        "The kernel lets a process be dumped only by one that has at least its capabilities (ptrace(2), access mode checking).",
    ),
    "traced": Kind(
        "{who} is being traced by {what}",
        "detach the debugger or strace first",
        "A process can have one tracer, and a move needs to be that tracer for some milliseconds.",
    ),
    "ours": Kind(
        "{who} is a process of this system itself ({what})",
        "choose another process",
        "Daemons, home agents, keepers and CRIU workers belong to the node that they serve.",
    ),
    "asker": Kind(
        "{who} is the command that asks for the move, and would be moved itself",
        "ask from another shell",
        "A process moves with all its descendants, and no command can wait for its own move.",
    ),
    "deputy": Kind(
        "{who} is the deputy of a guest",
        "move that guest (migrate {pid} NODE) and its siblings one by one, or wait until it has exited",
        "A deputy holds its guest's place until that exits, also after a return home. It cannot move with its parent's tree.",
    ),
    "32-bit": Kind(
        "{who} is a 32-bit program",
        "run a 64-bit build of it",
        "The deputy that takes its place at home is a 64-bit program, and system calls can be injected into 64-bit programs only.",
    ),
    "vfork": Kind(
        "{who} shares its memory with {what}, as between vfork and exec",
        "try again in a moment",
        "CRIU cannot dump two processes that share an address space.",
    ),
    "shared-directory": Kind(
        "{who} shares its working directory and umask with {what}",
        "run it at home",
        "CRIU cannot recreate processes that share these (clone(2) with CLONE_FS). Threads may.",
    ),
    "lone-thread": Kind(
        "{who} has a thread ({what}) with a working directory or descriptors of its own",
        "wait until that thread has exited, or run it at home",
        "CRIU would give it those of the main thread (unshare(2) with CLONE_FS or CLONE_FILES).",
    ),
    "exit-signal": Kind(
        "{who} does not send SIGCHLD to its parent when it exits",
        "wait until it has exited, or run it at home",
        "CRIU would recreate it as an ordinary child (clone(2)), and its parent would wait for the wrong signal.",
    ),
    "sandbox": Kind(
        "{who} is sandboxed by {what}",
        "run it at home, or without its sandbox",
        "Landlock rules cannot be read back from the kernel, so a copy would run without them (`xz -dc` 5.8 uses them). A strict seccomp "
        "filter would also stop the deputy, which needs system calls of its own. A limit on user namespaces is not recreated.",
    ),
    "fake-root": Kind(
        "{who} runs under {what}, whose file owners and modes are valid only on this node",
        "run it here, or start the whole session on the other node, as in mosrun -N NODE fakeroot CMD",
        "Its daemon records them by device number, which changes in a move. The program would silently see the real owners and modes.",
    ),
    "outside-session": Kind(
        "{who} belongs to a session whose leader is outside of this pid namespace",
        "start it with setsid, or through a shell that a terminal was opened for",
        "A container's first command may run in a session that began outside; such a session cannot be recreated elsewhere.",
    ),
}


def process(scene: TreeSnapshot, m: Member) -> Iterator[Obstacle]:
    """Yield the obstacles in a process's own state, such as being traced, sandboxed or 32-bit."""
    if m.kernel_thread:
        yield Obstacle("kernel-thread", m)
        return
    if m.pid == 1:
        yield Obstacle("init", m)
        return
    if m.state in "ZX":
        if m.threads > 1:
            yield Obstacle("dead-leader", m)
        elif m is scene.root:
            yield Obstacle("zombie", m)
        return
    if m.hidden:
        yield Obstacle("hidden", m)
    if m.tracer:
        yield Obstacle("traced", m, f"process {m.tracer}")
    if m.role:
        yield Obstacle("ours", m, m.role)
    if m.bits == 32:
        yield Obstacle("32-bit", m)
    if m.borrows_memory_of:
        yield Obstacle("vfork", m, m.borrows_memory_of)
    elif m.shares_directory_with and m is not scene.root:
        yield Obstacle("shared-directory", m, m.shares_directory_with)
    elif m.exit_signal != signal.SIGCHLD and m is not scene.root:
        yield Obstacle("exit-signal", m)
    yield from threads(m)
    if m.shut_in and (m.shut_in != "seccomp" or m is scene.root):
        yield Obstacle("sandbox", m, m.shut_in)
    if m.fake_root:
        yield Obstacle("fake-root", m, m.fake_root)
    if m.exe_ghost > GHOST_LIMIT:
        yield Obstacle("ghost", m, m.exe, str(m.exe_ghost >> 20))
    if m.sid == 0 and not scene.guest:
        yield Obstacle("outside-session", m)


def threads(m: Member) -> Iterator[Obstacle]:
    """Yield an obstacle for a thread whose own state CRIU would replace by the main thread's."""
    if m.lone_thread:
        yield Obstacle("lone-thread", m, str(m.lone_thread))
