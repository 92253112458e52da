"""List the paths and sockets that CRIU would open or create as root in a restore, so that home can check images from another node.

On a host, home's file server applies the guest's permissions to every request. At home a restore opens the files directly.
"""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Any

from mig.criu import images, layout
from mig.criu.semaphores import IN_IMAGES
from mig.homefs.guest import CHANGES, READS, RUNS, WRITES
from mig.kernel import strictfs

_LISTEN = 10
_BY_MODE = {os.O_RDONLY: READS, os.O_WRONLY: WRITES}


def opened(img_dir: str | os.PathLike[str]) -> list[tuple[str, int]]:
    """Return each absolute path in the images with the access needed (``READS`` …; 0: only entered). Raises for unreadable images."""
    img = Path(img_dir)

    def every(pattern: str, module: str, message: str) -> list[Any]:
        kind = getattr(layout.image(module), message)
        return [e for path in strictfs.glob(img, pattern) for e in images.read_entries(path, kind)[1]]

    memory = every("mm-*.img", "mm", "mm_entry")
    held = {e.id for e in every("fdinfo-*.img", "fdinfo", "fdinfo_entry")}
    mapped = {v.shmid for m in memory for v in m.vmas}
    programs = {m.exe_file_id for m in memory} - held
    places = {i for e in every("fs-*.img", "fs", "fs_entry") for i in (e.cwd_id, e.root_id)} - held - mapped
    ghosts = {e.orig_id for e in every("remap-fpath.img", "remap_file_path", "remap_file_path_entry")}
    out: dict[str, int] = {}
    for e in every("files.img", "fdinfo", "file_entry"):
        if e.HasField("reg"):
            if images.name_of(e.reg.name).startswith(IN_IMAGES):
                continue  # replaced by a descriptor of the agent's
            name, needs = images.name_of(e.reg.name), _BY_MODE.get(e.reg.flags & os.O_ACCMODE, READS | WRITES)
            if e.id in ghosts:
                needs = CHANGES
            elif needs == READS and e.id in programs:
                needs = RUNS
            elif needs == READS and e.id in places:
                needs = 0
        elif e.HasField("usk") and e.usk.name.strip(b"\0"):
            name, needs = os.path.join(images.name_of(e.usk.name_dir) or "/", os.fsdecode(e.usk.name.removesuffix(b"\0"))), CHANGES
        else:
            continue
        path = os.path.normpath(name)
        out[path] = out.get(path, 0) | needs
    return list(out.items())


def sockets(img_dir: str | os.PathLike[str]) -> list[tuple[str, tuple[str, int], tuple[str, int]]]:
    """Return the protocol, local address and peer address of each TCP and UDP socket in the images. Peer port 0 means unconnected."""
    out = []
    for e in images.read_entries(Path(img_dir) / "files.img", layout.image("fdinfo").file_entry)[1]:
        if e.HasField("isk"):
            s = e.isk
            ends = [(_host(s.family, list(words)), int(port)) for words, port in ((s.src_addr, s.src_port), (s.dst_addr, s.dst_port))]
            out.append(("tcp" if s.proto == socket.IPPROTO_TCP else "udp", ends[0], ends[1]))
    return out


def bound(img_dir: str | os.PathLike[str]) -> list[tuple[str, str, int]]:
    """Return the protocol, address and port of each TCP listener and bound UDP socket. A dual-stack socket appears once for each family."""
    out = set()
    for e in images.read_entries(Path(img_dir) / "files.img", layout.image("fdinfo").file_entry)[1]:
        s = e.isk
        if e.HasField("isk") and s.src_port and (s.proto != socket.IPPROTO_TCP or s.state == _LISTEN):
            host = _host(s.family, list(s.src_addr))
            hosts = [host, "0.0.0.0"] if host == "::" and not s.v6only else [host]
            out |= {("tcp" if s.proto == socket.IPPROTO_TCP else "udp", h, int(s.src_port)) for h in hosts}
    return sorted(out)


def _host(family: int, words: list[int]) -> str:
    """Format an address that an image stores as 32-bit words in network byte order."""
    size = 4 if family == socket.AF_INET else 16
    host = socket.inet_ntop(family, b"".join(w.to_bytes(4, "little") for w in words)[:size].ljust(size, b"\0"))
    return host.removeprefix("::ffff:") if "." in host else host


def descriptors(img_dir: str | os.PathLike[str]) -> dict[tuple[int, int], images.ImageFile]:
    """Return the open regular files and directories in the images, by PID and descriptor."""
    img = Path(img_dir)
    files = {f.id: f for f in images.list_files(img)}
    out = {}
    for path in strictfs.glob(img, "ids-*.img"):
        (ids,) = images.read_entries(path, layout.image("core").task_kobj_ids_entry)[1]
        for e in images.read_entries(img / f"fdinfo-{ids.files_id}.img", layout.image("fdinfo").fdinfo_entry)[1]:
            if e.id in files:
                out[int(path.stem.partition("-")[2]), int(e.fd)] = files[e.id]
    return out
