"""Find the epoll descriptors in a dump that a restore would attach to the wrong files, or reject.

* CRIU saves the entries by the descriptor numbers of the first holder in the tree, and restores them in the holder with the lowest PID.
  That is a child once PIDs have wrapped around, and it may use those numbers for other files.
* An entry whose descriptor was closed takes the number of a duplicate, which may have an entry of its own.
"""

from __future__ import annotations

from pathlib import Path

from mig.criu import images, layout


def reasons(img_dir: str) -> list[str]:
    """Return a sentence for each such descriptor. Raises ``OSError``."""
    img = Path(img_dir)
    pids = [e.pid for e in images.read_entries(img / "pstree.img", layout.image("pstree").pstree_entry)[1]]
    files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)[1]
    watched = {e.id: [watch.tfd for watch in e.epfd.tfd] for e in files if e.HasField("epfd") and e.epfd.tfd}
    if pids == sorted(pids) and all(len(set(fds)) == len(fds) for fds in watched.values()):
        return []
    tables = {pid: images.descriptors(img, pid) for pid in pids} if watched else {}
    found = []
    for epoll, fds in watched.items():
        holders = [pid for pid, table in tables.items() if epoll in table.values()]
        if holders and any(tables[holders[0]].get(fd) != tables[min(holders)].get(fd) for fd in fds):
            found.append(f"process {min(holders)} shares an epoll descriptor with process {holders[0]}, but not all files that it watches")
        elif holders and len(set(fds)) < len(fds):
            found.append(f"process {holders[0]} watches a file twice with one epoll descriptor, once by a descriptor that it has closed")
    return found
