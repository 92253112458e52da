"""Epoll descriptors that a program was started with by mistake, at the dump: they go along, but watch nothing any more."""

from __future__ import annotations

from mig.kernel import epolls, procfs


def list_leftovers(targets: procfs.Targets, img_fd: int) -> None:
    """Tell the shim those among the descriptors of a frozen tree, by a file beside the images that stays here."""
    tree = list(targets)
    found = [(p, fd) for p, its in targets.items() for fd, to in its.items() if to == epolls.EVENTPOLL and epolls.is_leftover(p, fd, tree)]
    if found:
        with open(f"/proc/self/fd/{img_fd}/ep", "w") as f:
            f.writelines(f"{p} {fd}\n" for p, fd in found)
