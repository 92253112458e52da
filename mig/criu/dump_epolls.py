"""Dump the epoll descriptors that a program inherited by accident as empty ones, which watch nothing."""

from __future__ import annotations

from mig.kernel import epolls, procfs


def list_leftovers(targets: procfs.Targets, img_fd: int) -> None:
    """List the frozen tree's accidentally inherited epoll descriptors for the shim, in a local file in the image directory."""
    tree = list(targets)
    found = [(p, fd) for p, its in targets.items() for fd, to in its.items() if to == epolls.EVENTPOLL and epolls.is_leftover(p, fd, tree)]
    if found:
        with open(f"/proc/self/fd/{img_fd}/ep", "w") as f:
            f.writelines(f"{p} {fd}\n" for p, fd in found)
