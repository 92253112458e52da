"""Obstacles to a move in memory: mappings that cannot be copied, or that are shared with processes outside the tree."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

from mig.inspect.against.files import GPU_PATHS, ghost_limit
from mig.inspect.against.obstacle import Kind, Obstacle, named
from mig.inspect.snapshot import Mapping, Member, OpenFile, TreeSnapshot

SECRETMEM = 0x5345434D
"""The statfs(2) f_type of memfd_secret(2) files."""
MAX_ADDRESS_SPACE = 80 << 40
"""CRIU needs a free range as large as all of a process's private areas, and its own mappings leave none above 85 TiB."""
_SECRET, _AIO_RING = "/secretmem (deleted)", "/[aio] (deleted)"

KINDS = {
    "shared-memory": Kind(
        "{who} shares memory ({what}) with {other}, which would stay",
        "move the parent of both as one tree, wait until the other has released it, or run it at home",
        "Keeping memory coherent while two machines write to it would be too slow.",
    ),
    "sysv-memory": Kind(
        "{who} has System V shared memory attached ({what})",
        "run it at home",
        "Such a segment belongs to the whole machine, even if only one process has it attached.",
    ),
    "secret-memory": Kind(
        "{who} has secret memory ({fd})",
        "run it at home",
        "Only the program itself can read such memory (memfd_secret(2)), so it cannot be copied.",
    ),
    "sealed-memory": Kind(
        "{who} has shared memory mapped that is sealed against writing ({what})",
        "run it at home",
        "CRIU maps such memory (memfd_create(2), F_SEAL_WRITE) before it seals it, and then sealing fails.",
    ),
    "mapped-socket": Kind(
        "{who} has a socket mapped into its memory ({what})",
        "turn off its zero-copy receive, or run it at home",
        "CRIU takes each mapped socket for a packet socket, and aborts on one for TCP.",
    ),
    "direct-aio": Kind(
        "{who} uses asynchronous I/O (libaio) and has {what} open for direct I/O ({fd})",
        "turn off its O_DIRECT or its native AIO, wait until it has closed that file, or run it at home",
        "The disk fills its buffers even while it is frozen, and the kernel does not show which requests are outstanding.",
    ),
    "address-space": Kind(
        "{who} has reserved {what} TiB of address space",
        "run it at home",
        "CRIU restores a process in the free part of its own address space, which holds 80 TiB. ThreadSanitizer reserves more.",
    ),
    "vdso": Kind(
        "{who} has unmapped its vDSO, as Valgrind does",
        "run it at home",
        "CRIU dumps such a process, but cannot restore it.",
    ),
    "huge-pages": Kind(
        "{who} uses reserved huge pages ({what})",
        "use transparent huge pages instead",
        "Huge pages are reserved by an administrator on each machine; another node may have none.",
    ),
}


def of_process(m: Member) -> Iterator[Obstacle]:
    """Yield an obstacle for an address space that CRIU could dump but never restore."""
    if m.address_space > MAX_ADDRESS_SPACE:
        yield Obstacle("address-space", m, str(m.address_space >> 40))
    if m.lacks_vdso:
        yield Obstacle("vdso", m)


def memfd(scene: TreeSnapshot, m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield an obstacle for a memfd that is secret or shared with a process outside the tree."""
    if f.target == _SECRET:
        yield Obstacle("secret-memory", m, fd=f.fd)
    elif others := scene.held.get(f.target) or scene.mapped.get(f.place):
        yield Obstacle("shared-memory", m, f.target, named(others), f.fd)


def direct_io(m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield an obstacle for a file on which requests of io_submit(2) may be outstanding. Buffered ones end within that call."""
    if f.flags & os.O_DIRECT and any(v.path == _AIO_RING for v in m.mappings):
        yield Obstacle("direct-aio", m, f.target, fd=f.fd)


def mapped(scene: TreeSnapshot, m: Member, v: Mapping) -> Iterator[Obstacle]:
    """Yield the obstacle, if any, that the mapping ``v`` presents."""
    path = v.path.removesuffix(" (deleted)")
    for test, kind in _BY_PATH:
        if test(scene, v):
            if kind in ("io_uring", "sealed-memory", "mapped-socket") or not any(f.target == v.path for f in m.files):
                yield Obstacle(kind, m, path.removeprefix("anon_inode:"), str(v.disk >> 20))
            return
    if v.shared and (v.dev, v.ino) not in scene.semaphores and (holders := scene.mapped.get((v.dev, v.ino))):
        what = "anonymous" if path == "/dev/zero" else path
        yield Obstacle("shared-memory", m, what, named(holders))


_BY_PATH: tuple[tuple[Callable[[TreeSnapshot, Mapping], bool], str], ...] = (
    (lambda s, v: v.path.startswith("/SYSV"), "sysv-memory"),
    (lambda s, v: v.path.startswith("/anon_hugepage") or any(v.path.startswith(d + "/") for d in s.hugetlbfs), "huge-pages"),
    (lambda s, v: v.path == "anon_inode:[io_uring]", "io_uring"),
    (lambda s, v: v.path == _SECRET, "secret-memory"),
    (lambda s, v: v.path.startswith("socket:"), "mapped-socket"),
    (lambda s, v: v.sealed, "sealed-memory"),
    (lambda s, v: v.path.startswith("anon_inode:"), "kernel-object"),
    (lambda s, v: v.path.startswith(GPU_PATHS), "gpu"),
    (lambda s, v: v.path.startswith("/dev/") and not v.path.startswith(("/dev/shm/", "/dev/zero", "/dev/null")), "device"),
    (lambda s, v: v.disk > ghost_limit(v.path) and not v.shared, "ghost"),
)
