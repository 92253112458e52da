"""Main program of the dump helper (see :mod:`mig.criu.dumper`)."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from mig import paths, process_names, wire
from mig.channels.pty_queues import Overflow
from mig.criu import hide_memory, images, imports, layout, mapped_names, name_caches, options, orphans, warmup
from mig.criu.dump_epolls import list_leftovers
from mig.criu.dump_sandbox import HiddenSandbox
from mig.criu.dump_ttys import Terminals
from mig.criu.links import Links
from mig.criu.log import CriuError, CriuKilled
from mig.criu.session import Worker
from mig.errors import MigError
from mig.kernel import libc, pagemap, procfs, uring
from mig.messages.dump_helper import Begin, Dump, Dumped, Failed, Forgotten, Look, Looked, Plain, Recheck, Rechecked, Started
from mig.messages.message import Message, read

_NAMESPACES = ("ipc", "uts", "pid", "time_for_children", "net", "mnt")
_OPTIONAL = "time_for_children"  # since Linux 5.6
_CLOCKS = "timens-0.img"
CONNECTED = "tcp"
"""Name of a file in the image directory that tells the shim that TCP connections are to be dumped."""
SHARED, PLAIN = "sh", "pl"
"""Names of the files in the image directory that tell the shim which shared memory and which connections to omit."""


def _enter(cell_init: int) -> None:
    """Enter a cell's namespaces. Returns only in a forked child, which is inside the PID namespace; the caller waits and exits."""
    ns = f"/proc/{cell_init}/ns"
    names = [name for name in _NAMESPACES if name != _OPTIONAL or os.path.exists(f"/proc/self/ns/{name}")]
    held = [os.open(f"{ns}/{name}", os.O_RDONLY | os.O_CLOEXEC) for name in names]
    for fd in held:
        libc.setns(fd)
        os.close(fd)
    child = os.fork()
    if child:
        # the pid namespace is that of children only: this process waits outside, and its death is the child's
        libc.close_range(0)
        _, status = os.waitpid(child, 0)
        os._exit(os.waitstatus_to_exitcode(status) & 0xFF)
    libc.pdeathsig()


class _Hider:
    """Creates the fake /proc files that hide memory from one dump."""

    def __init__(self, img_fd: int, *, reads: bool) -> None:
        self.img_fd, self.reads = img_fd, reads
        self.before: dict[int, list[hide_memory.Area]] = {}
        self._dumped: dict[int, list[hide_memory.Area]] = {}
        self.pids: list[int] = []
        self.code: dict[int, set[int]] = {}
        """Start addresses, by PID, of executable mappings that are shown to CRIU as non-executable."""
        self._lines: dict[str, procfs.Mapping] = {}
        self._files: dict[str, tuple[str, int]] = {}
        self._latest: dict[int, list[procfs.Mapping]] = {}
        self.same_mapped = True
        """Whether every mapped path has referred to the same file each time it was seen."""

    def _maps(self, pid: int) -> tuple[str, list[procfs.Mapping]]:
        """Return a process's maps as text and parsed, caching the parsed lines. Raises ``FileNotFoundError``."""
        text = os.fsdecode(procfs.read(f"/proc/{pid}/maps"))
        self._latest[pid] = [self._lines.get(line) or self._new(line) for line in text.split("\n") if line]
        return text, self._latest[pid]

    def _new(self, line: str) -> procfs.Mapping:
        m = self._lines[line] = procfs.parse_mapping(line)
        if m.ino and m.path.startswith("/") and not m.path.endswith(" (deleted)"):
            self.same_mapped &= self._files.setdefault(m.path, (m.dev, m.ino)) == (m.dev, m.ino)
        return m

    def look(self, pids: list[int], tree: list[int]) -> int:
        """Read the slow /proc files while the processes still run. Return the number of bytes that can be hidden."""
        for p in tree:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                self._maps(p)
        for p in pids:
            try:
                self.before[p] = hide_memory.read_areas(p)
            except ProcessLookupError:
                continue  # it has ended meanwhile
        return sum(a.size for areas in self.before.values() for a in areas if a.hidden)

    def mapped(self) -> dict[str, bool]:
        """Return the paths of all files seen mapped, each with whether all its mappings are private."""
        shared = {m.path for m in self._lines.values() if m.perms[3] == "s"}
        return {name: name not in shared for name in self._files}

    def ambiguous(self, tree: list[int]) -> dict[int, list[procfs.Mapping]]:
        """Return, by PID, the mappings of the files that are mapped shared or under several paths.

        Shared mappings in /usr do not count: nearly every process has glibc's gconv cache, and checking it would prolong each pause.
        """
        names = Counter(self._files.values())
        wanted = {path for path, file in self._files.items() if names[file] > 1}
        wanted |= {m.path for m in self._lines.values() if m.perms[3] == "s" and m.path in self._files and not m.path.startswith("/usr/")}
        return {p: [m for m in self._latest.get(p, ()) if m.path in wanted] for p in tree} if wanted else {}

    def name_caches(self, tree: list[int]) -> dict[int, list[procfs.Mapping]]:
        """Return, by PID, the mappings of a name service's caches."""
        return {p: name_caches.among(self._latest.get(p, ())) for p in tree} if name_caches.among(self._lines.values()) else {}

    def hide(self, pids: list[int]) -> list[tuple[int, list[tuple[int, int]]]]:
        """Write the fake /proc files for these frozen processes, and return each one's hidden ranges."""
        self.pids = list(pids)
        out = []
        for p in pids:
            maps, _ = self._maps(p)
            areas = self._dumped[p] = hide_memory.refresh(self.before.get(p, []), maps) or hide_memory.read_areas(p)
            out.append((p, hide_memory.write_fakes(p, areas, self.img_fd, reads=self.reads)))
            self.code[p] = hide_memory.first_code(a.mapping for a in areas)
        return out

    def recheck(self, sealed: list[int]) -> list[int]:
        """Return the processes that were dumped with outdated flags. ``sealed`` are those whose seals and keys were saved."""
        changed = []
        for p, areas in self._dumped.items():
            with contextlib.suppress(ProcessLookupError):  # after a checkpoint it runs again
                changed += [p] * hide_memory.has_other_flags(p, areas, is_saved=p in sealed)
        return changed

    def disguise(self, tree: list[int]) -> None:
        """Write a fake smaps for the remaining processes that have a mapping which CRIU cannot handle. Their memory is not hidden."""
        for p in set(tree) - set(self.pids):
            self._latest.pop(p, None)
            self._dumped[p] = []  # CRIU reads their flags itself, but saves no seals
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                _, maps = self._maps(p)
                self.code[p] = hide_memory.first_code(maps)
                if self.code[p] or hide_memory.lookalikes(maps) or any(m.path == uring.RING for m in maps):
                    self.pids.append(p)
                    hide_memory.write_smaps(p, hide_memory.read_areas(p), self.img_fd)

    def clean(self) -> None:
        """Remove the fake files after the dump."""
        hide_memory.remove_fakes(self.pids, self.img_fd)


def _look(m: Look, img_fd: int, hider: _Hider, pool: ThreadPoolExecutor) -> Looked:
    """Before the freeze, read what can be read ahead and warm up the code that runs during the dump."""
    tree = []
    with contextlib.suppress(ProcessLookupError):  # the dump will tell
        tree = procfs.tree(m.root)
    with contextlib.suppress(OSError), warmup.images(f"/proc/self/fd/{img_fd}") as img:  # the dump will also report a full disk
        options.dump(m.root, img_fd, "").SerializeToString()
        images.for_every_criu(img)
        pool.submit(_starts, [m.root]).result()
        procfs.targets([m.root])
    return Looked(bytes=hider.look(m.pids, tree), mapped=hider.mapped())


def _dump(
    worker: Worker, sock: socket.socket, img_fd: int, m: Dump, hider: _Hider, links: Links, pool: ThreadPoolExecutor, sandbox: HiddenSandbox
) -> Dumped:
    if m.memory.mode not in ("full", "hidden"):
        raise CriuError(f"this node cannot leave memory out of a dump (asked for {m.memory.mode!r})")
    began = time.perf_counter()
    hidden = []
    if m.memory.mode == "hidden":
        hidden = hider.hide(m.memory.pids)
    hider.disguise(tree := procfs.tree(m.pid, m.orphans))
    orphans.write(f"/proc/self/fd/{img_fd}", m.pid, m.orphans)
    sandbox.before_dump(m.pid, tree)
    ready = time.perf_counter()
    terminals = Terminals(m.pid, targets := procfs.targets(tree))
    try:
        list_leftovers(targets, img_fd)
        plain = Plain.from_map(wire.recv(sock)).each if m.plain else []
        terminals.take_unread()
        if m.connected:
            os.close(os.open(CONNECTED, os.O_CREAT | os.O_WRONLY, 0o600, dir_fd=img_fd))
        for name, left_out in ((SHARED, m.shared), (PLAIN, plain)):
            if left_out:
                hide_memory.write_left_out(left_out, name, img_fd)
        starts = pool.submit(_starts, tree)  # while we wait for CRIU
        request = options.dump(m.pid, img_fd, m.freeze_cgroup, [*terminals.external(), *m.external])
        request.opts.evasive_devices = sandbox.has_view  # its /dev/null may be another inode than ours
        worker.call(request, links.hold)
        links.make()
        sandbox.after_dump()
        orphans.check_dumped(f"/proc/self/fd/{img_fd}", m.orphans)
        terminals.write(f"/proc/self/fd/{img_fd}")
    finally:
        hider.clean()
        terminals.put_back()
    dumped = time.perf_counter()
    images.for_every_criu(f"/proc/self/fd/{img_fd}")
    name_caches.detach(Path(f"/proc/self/fd/{img_fd}"), hider.name_caches(tree), targets)
    if not sandbox.has_view:
        mapped_names.correct(Path(f"/proc/self/fd/{img_fd}"), hider.ambiguous(tree))
    for p, code in hider.code.items():
        if code:
            images.let_execute(Path(f"/proc/self/fd/{img_fd}/mm-{p}.img"), code)
    if os.path.exists(f"/proc/self/fd/{img_fd}/{_CLOCKS}"):
        os.unlink(_CLOCKS, dir_fd=img_fd)  # CRIU would start the clocks where they stood at the dump; the cell has home's
    with os.scandir(img_fd) as found:
        pages = sum(e.stat().st_size for e in found if e.name.startswith("pages-"))
    ms = {"hide": ready - began, "criu": dumped - ready, "rest": time.perf_counter() - dumped}
    ms = {k: round(v * 1e3, 2) for k, v in ms.items()}
    return Dumped(ms=ms, pages_bytes=pages, hidden=hidden, links=len(links), starts=starts.result(), same_mapped=hider.same_mapped)


def _starts(tree: list[int]) -> dict[int, int]:
    """Return the start times of these processes in clock ticks, as seen inside their namespace."""
    out = {}
    for pid in tree:
        with contextlib.suppress(ProcessLookupError):
            out[pid] = procfs.stat(pid).start
    return out


def _send(sock: socket.socket, m: Message) -> None:
    wire.send(sock, **m.to_map())


def _serve(task: Begin, sock: socket.socket) -> None:
    base = task.base
    layout.rpc()  # inside the cell, imports would come from another machine's files
    warmup.made()
    layout.image("tty")
    layout.image("remap_file_path")
    preload = [] if task.sandbox is None else [os.open(paths.libexec() / "sandbox.so", os.O_RDONLY | os.O_CLOEXEC)]  # a cell lacks it
    if task.cell_init is not None:
        imports.forbid_more()
        _enter(task.cell_init)
        base = base or (layout.CELL_BASE if os.path.isdir(layout.CELL_BASE) else None)
    img_fd, ids = task.img_fd, task.owner
    sandbox = HiddenSandbox(img_fd, task.sandbox or "")
    worker = Worker.start(
        base=base, shim=True, sandbox="".join(f"/proc/self/fd/{fd}" for fd in preload), pass_fds=[img_fd, task.alive, *preload],
        env={"MIG_FAKE": str(img_fd), **sandbox.environment(), **({"MIG_OWNER": " ".join(map(str, ids))} if ids else {})},
    )  # fmt: skip
    hider = _Hider(img_fd, reads=not pagemap.scans() or worker.major < 4)
    links, pool = Links(img_fd, (ids[0], ids[1], tuple(ids[2:])) if ids else None), ThreadPoolExecutor(1)
    _send(sock, Started())
    try:
        while look := read(m := wire.recv(sock), Look):
            _send(sock, _look(look, img_fd, hider, pool))
        _send(sock, _dump(worker, sock, img_fd, Dump.from_map(m), hider, links, pool, sandbox))
        while recheck := read(wire.recv(sock), Recheck):  # EOF if the move proceeds, another message if it is aborted
            _send(sock, Rechecked(changed=hider.recheck(recheck.sealed)))
        links.remove()
        _send(sock, Forgotten())
    except EOFError:
        pass
    finally:
        worker.close()


def main() -> None:
    """Serve one dump over the socket named in the argument."""
    task = Begin.from_map(json.loads(sys.argv[1]))
    libc.pdeathsig()
    if os.getppid() != task.parent:
        sys.exit(1)  # it died before we could ask to die with it
    with socket.socket(fileno=task.sock) as sock:
        try:
            _serve(task, sock)
        except (MigError, OSError, ImportError) as e:
            error = e if isinstance(e, MigError) else MigError(f"the dump helper failed: {e}")
            try:
                first, killed = getattr(e, "first_error", ""), isinstance(e, CriuKilled)
                loss = f"a move or checkpoint has lost unread data of {e.terminal}" if isinstance(e, Overflow) else ""
                why = Failed(message=error.message, first_error=first, reasons=error.reasons, hint=error.hint, killed=killed, loss=loss)
                _send(sock, why)
            except ConnectionError:
                pass  # nobody waits for the answer any more


if __name__ == "__main__":
    process_names.run_main(main)
