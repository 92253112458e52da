"""The replica on the guard's disk: the files that a job uses at home, as of its last checkpoint.

::

    table           the committed tree (:class:`mig.guard.files.table.Table`)
    contents/       its files, by device and inode at home
    coming/         a tree that is being received
    7/              the complete but uncommitted tree of checkpoint 7, as a difference from the committed one
        table
        new/        new files
        blocks      changed blocks of the other files

:meth:`Replica.commit` commits a tree, and can be repeated after a crash.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import stat
import time
from dataclasses import replace
from pathlib import Path

import msgpack

from mig import wire
from mig.checkpoints.files.marks import BLANK, LACKING, LISTED, MADE, MORE, Listed
from mig.errors import MigError
from mig.guard.files import build_tree, contents, local_copies
from mig.guard.files.changes import Layout
from mig.guard.files.table import BLOCK, DIGEST, MOST, Entry, Key, Table, blocks
from mig.homefs.undo import files
from mig.kernel import libc, strictfs, syscalls
from mig.kernel.fullio import pwrite_all
from mig.kernel.timestamps import settle_ns
from mig.messages import replicas
from mig.migration import workdir

_ZEROS = bytes(BLOCK)
_DELETED = 1 << 61
"""First number for the deleted files whose inodes a later fetch has reused."""


class Replica:
    """The replica of one job's files in ``directory``, which must be on one file system and accessible only to root.

    All methods block, and raise :class:`MigError` or ``OSError``.
    """

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        self.directory = Path(directory)
        self.table = Table()
        with contextlib.suppress(FileNotFoundError):
            self.table = Table.unpack((self.directory / "table").read_bytes())

    @property
    def mark(self) -> int | None:
        """The number of the checkpoint whose tree is committed, or None."""
        return None if self.table.mark < 0 else self.table.mark

    # -- from home -------------------------------------------------------------------------------------------------------------------

    def receive(self, conn: socket.socket, *, most: int = 1 << 62) -> int:
        """Receive a tree from :func:`mig.guard.files.send.send`, and return its checkpoint's number.

        The tree is then on disk but not committed (:meth:`commit`); an earlier uncommitted one is dropped.  ``most`` limits the total
        size of the files in bytes.  Also raises ``EOFError``; after an error ``conn`` is unusable.
        """
        if not strictfs.exists(self.directory / "contents"):
            self.table = Table()  # they have been laid out
            (self.directory / "laid").unlink(missing_ok=True)
            (self.directory / "contents").mkdir(mode=0o700, parents=True)
        self._drop_others(-1)
        had = replace(self.table, first_keys={}).pack() if self.table.entries else b""  # which any version can read
        wire.send(conn, **replicas.Have(size=len(had), takes_first_keys=True).to_map())
        conn.sendall(had)
        try:
            coming = _TreeReceiver(self, conn)
            coming.check(most)
            number = coming.run()
        except (MigError, OSError) as e:
            error = e if isinstance(e, MigError) else MigError(f"the files cannot be stored on the guard's disk: {e}")
            with contextlib.suppress(OSError):
                wire.send(conn, **replicas.Refused(error=error.to_wire()).to_map())
            shutil.rmtree(self.directory / "coming", ignore_errors=True)
            raise
        wire.send(conn, **replicas.Arrived(bytes=coming.bytes).to_map())
        return number

    def _drop_others(self, number: int) -> None:
        for d in self.directory.iterdir():
            if d.name == "coming" or (d.name.isdigit() and int(d.name) != number):
                shutil.rmtree(d)

    # -- what counts -----------------------------------------------------------------------------------------------------------------

    def commit(self, number: int) -> None:
        """Commit the tree of the checkpoint ``number`` and drop all others.  Idempotent: call it again after a crash."""
        self._drop_others(number)
        new = self.directory / str(number)
        if strictfs.exists(new):
            if self.mark != number:
                self._apply(new, Table.unpack((new / "table").read_bytes()))
            self._clean()
            shutil.rmtree(new)
        if self.mark != number:
            raise MigError(f"the files of checkpoint {number} are not here")

    def _apply(self, new: Path, table: Table) -> None:
        there = self.directory / "contents"
        with open(new / "blocks", "rb") as f, _Files(there) as opened:
            for key, number, data in contents.receive(contents.InFile(f)):
                pwrite_all(opened.of(key), data or _ZEROS, number * BLOCK)
            for key, content in table.contents.items():
                if key in self.table.contents and content != self.table.contents[key]:
                    os.ftruncate(opened.of(key), content.size)
        for name in os.listdir(new / "new"):
            os.rename(new / "new" / name, there / name)
        write_out(there)
        os.rename(new / "table", self.directory / "table")
        files.sync(str(self.directory))
        self.table = table

    def _clean(self) -> None:
        wanted = {_name(key) for key in self.table.contents}
        for name in os.listdir(self.directory / "contents"):
            if name not in wanted:
                os.unlink(self.directory / "contents" / name)

    # -- taking over -------------------------------------------------------------------------------------------------------------------

    def lay_out(self, tree: Path) -> None:
        """Build the committed tree at ``tree``, on the same file system, unless it exists.

        That tree then has the only copy of the files, and the job changes them.
        """
        if not strictfs.exists(tree):
            fresh = tree.with_name(f"{tree.name}.new")
            build_tree.build(self.table, lambda key: str(self.directory / "contents" / _name(key)), fresh)
            write_out(self.directory)
            os.rename(fresh, tree)
            files.sync(str(tree.parent))
        shutil.rmtree(self.directory / "contents", ignore_errors=True)
        if not strictfs.exists(self.directory / "laid"):
            found = [(os.lstat(path), libc.birth_time(path)) for path in (os.fsencode(tree) + path for path in self.table.paths())]
            columns = zip(*((st.st_ino, born, st.st_ctime_ns) for st, born in found), strict=True)
            when = time.time_ns()
            time.sleep(settle_ns(os.stat(tree).st_ctime_ns) / 1e9)  # whatever is changed from now on has a later ctime
            files.write_atomically(self.directory / "laid", msgpack.packb((when, *columns)))

    def lacking(self) -> list[str]:
        """Return the paths that the job waits for and that have not been fetched yet."""
        try:
            return sorted({os.fsdecode(path) for path in (self.directory / LACKING).read_bytes().split(b"\0") if path})
        except FileNotFoundError:
            return []

    def fetch(self, conn: socket.socket) -> None:
        """Fetch the :meth:`lacking` paths from home; the peer of :func:`mig.guard.files.send.supply`.

        The job's file server finds them by itself.  Raises like :meth:`receive`.
        """
        given, lacking = self.given()[0], self.lacking()
        first = {device: path for path, device in reversed(given.mount_points().items())}
        beside = {os.fsdecode(os.path.dirname(path)) for path in first.values()}  # they show each device's present number
        wire.send(conn, **replicas.Wanted(paths=sorted({*lacking, *beside})).to_map())
        place = self.directory / MORE / str(time.time_ns())
        more = Replica(place)
        more.commit(more.receive(conn))
        if _fills_blank(more.table, given, lacking):
            more.lay_out(place / "tree")
        else:  # the job asks again every few seconds
            more.forget()
        (self.directory / LACKING).unlink(missing_ok=True)

    def laid(self) -> Layout:
        """Return the record that :meth:`lay_out` has stored.  Raises :class:`MigError` if there is none."""
        try:
            when, inodes, *times = msgpack.unpackb((self.directory / "laid").read_bytes())
        except (OSError, ValueError) as e:
            raise MigError(f"the job's files were not laid out in {self.directory}") from e
        return Layout(when, inodes, *(dict(zip(inodes, column, strict=True)) for column in times))

    def given(self) -> tuple[Table, Layout]:
        """Return the table and the inode numbers of everything that came from home, including entries that were fetched later."""
        laid, entries = self.laid(), list(self.table.entries)
        places = {inode: n for n, inode in enumerate(laid.inodes)}
        records = msgpack.Unpacker(use_list=False, max_buffer_size=0)
        with contextlib.suppress(FileNotFoundError):
            records.feed((self.directory / LISTED).read_bytes())
        names = set[tuple[int, bytes]]()
        for e in (Listed(*record) for record in records):
            if e.above in places and (name := (places[e.above], e.name)) not in names and (e.born or e.inode not in places):
                names.add(name)
                if e.inode in places and laid.is_reused(e.inode, e.born):
                    laid.inodes = [_DELETED + len(entries) if inode == e.inode else inode for inode in laid.inodes]
                laid.births[e.inode] = e.born
                places[e.inode] = len(entries)
                entry = Entry(places[e.above], e.name, e.key, e.mode, e.uid, e.gid, e.size, 0, e.mtime, 0, e.target, False, dict(e.xattrs))
                entries.append(entry)
                laid.inodes.append(e.inode)
        return Table(self.table.mark, entries, self.table.contents), laid

    def forget(self) -> None:
        """Remove the whole replica."""
        shutil.rmtree(self.directory, ignore_errors=True)
        self.table = Table()


def _fills_blank(fetched: Table, given: Table, lacking: list[str]) -> bool:
    """Return whether ``fetched`` has any of the ``lacking`` paths, which others may have resized or deleted at home."""
    now, blanks = (dict(zip(table.paths(), table.entries, strict=True)) for table in (fetched, given))
    for wanted in map(os.fsencode, lacking):
        if (path := wanted if wanted in blanks else os.path.dirname(wanted)) not in blanks:  # an older version has not recorded it
            return True
        if (e := now.get(path)) and e.known and (stat.S_ISDIR(e.mode) or e.size == blanks[path].size):
            return True
    return False


class _TreeReceiver:
    """The receiver of one tree."""

    def __init__(self, store: Replica, conn: socket.socket) -> None:
        self._store, self._conn, self._old = store, conn, store.table
        tree = replicas.Tree.from_map(wire.recv(conn))
        if not 0 < tree.size <= MOST:
            raise MigError("the received file table is invalid")
        self._table = Table.unpack(wire.recv_exact(conn, tree.size))
        self._place = store.directory / "coming"
        self._digests: dict[Key, dict[int, bytes]] = {}
        self._own: dict[Key, bytes] = {}
        self._gone = set[Key]()
        self.bytes = 0

    def check(self, most: int) -> None:
        """Raise :class:`MigError` if the tree exceeds ``most`` bytes or does not fit on the disk, or if that is unsuitable."""
        _check(self._store.directory)
        size = sum(c.size for c in self._table.contents.values())
        if size > most:
            raise MigError(f"the job uses files of {size >> 20} MiB at home, and its guard accepts at most {most >> 20} MiB")
        new = sum(c.size for key, c in self._table.contents.items() if key not in self._old.contents)
        try:
            workdir.room_on_disk(self._store.directory, new)
        except MigError as e:
            raise MigError(f"the guard's disk has no room for {new >> 20} MiB of files that the job uses at home") from e

    def run(self) -> int:
        (self._place / "new").mkdir(mode=0o700, parents=True)
        self._take_own()
        self._parts = {key for key in self._table.parts if key in self._table.contents}
        told = wire.dumps({"own": [(*key, digests) for key, digests in self._own.items()], "lacks": self._lacking_parts()})
        wire.send(self._conn, **replicas.Own(size=len(told)).to_map())
        self._conn.sendall(told)
        with open(self._place / "blocks", "wb") as f, _Files(self._place / "new") as new:
            journal = contents.InFile(f)
            for key, number, data in contents.receive(self._conn):
                self._one(key, number, data, journal, new)
            contents.end(journal)
            for key, content in self._table.contents.items():
                if key not in self._old.contents and (key in self._digests or key not in self._parts):
                    os.ftruncate(new.of(key), content.size)
        self._table.took(self._parts & self._digests.keys(), self._parts - self._digests.keys())
        self._table.contents = {key: c._replace(digests=self._all_digests(key, c.size)) for key, c in self._table.contents.items()}
        self._table.remove(self._gone)
        (self._place / "table").write_bytes(self._table.pack())
        write_out(self._place)
        number = self._table.mark
        os.rename(self._place, self._store.directory / str(number))
        files.sync(str(self._store.directory))
        return number

    def _take_own(self) -> None:
        """Seed new files from this node's own files of the same path and size, so that only differing blocks are transferred."""
        with _Files(self._place / "new") as new:
            for entry, path in zip(self._table.entries, self._table.paths(), strict=True):
                content = self._table.contents.get(entry.key)
                if content is None or not entry.known or entry.key in self._old.contents or entry.key in self._own:
                    continue
                if (fd := local_copies.opened(path, size=content.size)) >= 0:
                    try:
                        local_copies.copy(fd, new.of(entry.key), content.size)
                    finally:
                        os.close(fd)
                    self._own[entry.key] = local_copies.digests(new.of(entry.key), content.size)

    def _lacking_parts(self) -> list[Key]:
        """Return the not yet used files (:attr:`Table.parts`) of which this node has no matching copy."""
        out, wanted = [], set(self._parts)
        for entry, path in zip(self._table.entries, self._table.paths(), strict=True):
            if entry.key in wanted:
                wanted.remove(entry.key)
                if (fd := local_copies.alike(path, entry)) < 0:
                    out.append(entry.key)
                else:
                    os.close(fd)
        return out

    def _one(self, key: Key, number: int, data: bytearray | None, journal: contents.InFile, new: _Files) -> None:
        content = self._table.contents.get(key)
        if content is None or number >= blocks(content.size):
            raise MigError("a block was received for a file that is not in the tree")
        if data is None:
            self._gone.add(key)
            return
        self.bytes += len(data)
        self._digests.setdefault(key, {})[number] = its = contents.digest(data or _ZEROS)
        if key in self._old.contents:
            contents.send(journal, key, number, memoryview(data or _ZEROS), its)
        else:
            pwrite_all(new.of(key), data or _ZEROS, number * BLOCK)

    def _all_digests(self, key: Key, size: int) -> bytes:
        """Return the digests of all blocks of a file; blocks that were not received keep their previous digest."""
        came = self._digests.get(key, {})
        was = self._old.contents[key].digests if key in self._old.contents else self._own.get(key, b"")
        if key in self._gone:
            return b""
        out = b"".join(came.get(n) or was[n * DIGEST : (n + 1) * DIGEST] for n in range(blocks(size)))
        if len(out) != blocks(size) * DIGEST:
            raise MigError("the contents of a file arrived incomplete")
        return out


class _Files:
    """A cache of one writable descriptor for the files in ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._key, self._fd = directory, (0, 0), -1

    def of(self, key: Key) -> int:
        """Return a descriptor of the file ``key``, valid until another file is requested."""
        if key != self._key:
            self._close()
            self._fd = os.open(self._directory / _name(key), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            self._key = key
        return self._fd

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
        self._key, self._fd = (0, 0), -1

    def __enter__(self) -> _Files:
        return self

    def __exit__(self, *_: object) -> None:
        self._close()


def _check(directory: Path) -> None:
    """Raise :class:`MigError` if the file system of ``directory`` lacks the extended attributes that mark blanks, or the birth times
    that tell a new file from the deleted one whose inode it has.
    """
    if not libc.birth_time(bytes(directory)):
        raise MigError(
            f"the guard's file system of {directory} has no birth times, which copies of files need",
            hint="choose another guard, or use ext4 with 256-byte inodes, XFS v5 or btrfs there",
        )
    try:
        os.setxattr(directory, BLANK, MADE.pack(0, 0, 0))
    except OSError as e:
        raise MigError(f"the file system of {directory} has no extended attributes, which copies of files need: {e.strerror}") from e


def write_out(directory: Path) -> None:
    """Sync the whole file system of ``directory``; syncing thousands of files one by one would take minutes."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        syscalls.syncfs(fd)
    finally:
        os.close(fd)


def _name(key: Key) -> str:
    return f"{key[0]}-{key[1]}"
