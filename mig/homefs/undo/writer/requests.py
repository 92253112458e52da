"""The FUSE handlers that log each change in the undo log before making it.

While the log is on, they wrap those of :class:`Operations`, and run with the guest's credentials.  A request that home's kernel refuses
is not undone.  Foreseeable refusals are raised here, before root has saved anything.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from mig.homefs import directories
from mig.homefs import protocol as p
from mig.homefs.handles import OpenFile
from mig.homefs.operations import FALLOC_KEEP_SIZE, RENAME_EXCHANGE, Deferred, Operations, Request
from mig.homefs.request import NameTaken
from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.records import Key
from mig.homefs.undo.writer.log import UndoLog
from mig.homefs.undo.writer.touched import PARTIAL, File, Unreadable
from mig.kernel import syscalls
from mig.kernel.syscalls import RENAME_NOREPLACE

_EVER = 1 << 62
"""An offset beyond the end of any file."""
_NO_INODE = (1 << 63) - 1
_RENAME_WHITEOUT = 1 << 2
_PUNCH_HOLE, _ZERO_RANGE = 0x2, 0x10
_SET_ID = stat.S_ISUID | stat.S_ISGID
_RIGHTS = p.FATTR_MODE | p.FATTR_UID | p.FATTR_GID


class UndoLayer:
    """The layer of a mount's dispatch table that writes the undo log."""

    def __init__(self, operations: Operations, log: UndoLog, exclusive: Callable[[Key], int]) -> None:
        """``exclusive``: see :meth:`SharingTracker.exclusive_generation`."""
        self._o, self._log, self._exclusive_generation = operations, log, exclusive
        self._touch = partial(log.touch, known_as=lambda key: operations.nodes.known_path(operations.nodes.number(key) or 0))
        self._readers: dict[OpenFile, int] = {}
        self._plain, self.on = operations.table, False
        noted: dict[int, Callable[[Request], bytes | int | Deferred]] = {
            p.WRITE: self.write, p.SETATTR: self.setattr, p.FALLOCATE: self.fallocate, p.OPEN: self.open, p.CREATE: self.create,
            p.SETXATTR: self.xattr(operations.setxattr), p.REMOVEXATTR: self.xattr(operations.removexattr),
            p.MKNOD: self.mknod, p.MKDIR: self.mkdir, p.SYMLINK: self.symlink, p.LINK: self.link,
            p.UNLINK: self.unlink, p.RMDIR: self.rmdir, p.RENAME: self.rename, p.RENAME2: self.rename2,
            p.LOOKUP: self.lookup, p.READDIR: partial(self.readdir, p.READDIR), p.READDIRPLUS: partial(self.readdir, p.READDIRPLUS),
        }  # fmt: skip
        self._table = operations.table | noted

    def switch(self, *, on: bool) -> None:
        """Reset the mount's dispatch table to the logging handlers or the plain ones."""
        self.on = on
        self._o.table = self._table if on else self._plain

    # -- contents and attributes -------------------------------------------------------------------------------------------------------

    def write(self, q: Request) -> bytes:
        fh, offset, size, flags, *_ = p.READ_IN.unpack_from(q.body)
        f, log = self._o.handles.file(fh), self._log
        file = self._touch(f.key, f.fd, writes=True)
        if file is None:
            return self._o.write(q)
        data, exclusive = q.body[p.READ_IN.size : p.READ_IN.size + size], self._exclusive_generation(f.key)
        with file.contents.lock:
            file.seen[r.WRITERS_AT] |= r.WRITE_ONLY if f.flags & os.O_ACCMODE == os.O_WRONLY else r.READ_WRITE
            if file.shared != (not exclusive):
                log.writers.before_write(f.key, file, f.fd, shared=not exclusive)
            if f.flags & os.O_APPEND and not flags & p.WRITE_CACHE:
                offset = file.contents.size
            elif offset < file.size:
                log.save(file, f.fd, offset, offset + size)
            log.begin_change(file, f.fd, exclusive)
            refused = False
            try:
                written = file.contents.write(partial(self._reader, f), offset, data, lambda: p.WRITE_OUT.unpack(self._o.write(q))[0])
                return p.WRITE_OUT.pack(written, 0)
            except Unreadable as e:
                log.abandon(f"a file cannot be read: {e.__cause__}")
                return self._o.write(q)
            except OSError as e:
                refused = e.errno not in PARTIAL
                raise
            finally:
                if file.attributes[0] & _SET_ID:  # a write clears them
                    log.end_metadata_change(file, f.fd, refused=refused)
                else:
                    log.end_change(file, refused=refused)

    def _reader(self, f: OpenFile) -> int:
        """Return a readable descriptor for the open file ``f``, valid until that is closed."""
        if f.flags & os.O_ACCMODE == os.O_RDWR:
            return f.fd
        if f not in self._readers:
            self._readers[f], close = files.reopen(f.fd), f.close

            def close_both(fd: int, duplicated: bool) -> None:
                os.close(self._readers.pop(f))
                close(fd, duplicated)

            f.close = close_both
        return self._readers[f]

    def fallocate(self, q: Request) -> bytes:
        fh, offset, length, mode = p.FALLOCATE_IN.unpack_from(q.body)
        f = self._o.handles.file(fh)
        file = self._touch(f.key, f.fd, writes=self._is_writable(fh, f.key))
        if file is None:
            return self._o.fallocate(q)
        end = offset + length if mode & (_PUNCH_HOLE | _ZERO_RANGE) else offset
        with file.contents.lock:
            size = file.contents.size if mode & FALLOC_KEEP_SIZE else max(file.contents.size, offset + length)
            return self._clear(file, f.fd, offset, end, size, lambda: self._o.fallocate(q))

    def open(self, q: Request) -> bytes | Deferred:
        flags, _ = p.OPEN_IN.unpack_from(q.body)
        if not flags & os.O_TRUNC or not (node := self._o.nodes.own(q.node)).regular:
            return self._o.open(q)
        return self._truncate(node, 0, lambda: self._o.open(q))

    def setattr(self, q: Request) -> bytes | Deferred:
        valid, _, fh, size, *_ = p.SETATTR_IN.unpack_from(q.body)
        node, do = self._o.nodes.own(q.node), partial(self._o.setattr, q)
        if not valid & p.FATTR_SIZE or not node.regular:
            return self._attributes(node, do, attributes=bool(valid & _RIGHTS))
        writes = bool(valid & p.FATTR_FH) and self._is_writable(fh, node.key)
        return self._truncate(node, size, do, writes=writes, attributes=bool(valid & _RIGHTS))

    def xattr(self, do: Callable[[Request], bytes]) -> Callable[[Request], bytes]:
        """Wrap the SETXATTR or REMOVEXATTR handler ``do``."""
        return lambda q: self._attributes(self._o.nodes.own(q.node), lambda: do(q), attributes=True)

    def _is_writable(self, fh: int, key: Key) -> bool:
        f = self._o.handles.file(fh)
        return f.key == key and f.flags & os.O_ACCMODE != os.O_RDONLY

    def _attributes[T](self, o: _Open, do: Callable[[], T], *, attributes: bool) -> T:
        if (file := self._touch(o.key, o.fd)) is None:
            return do()
        with file.contents.lock, self._changing(file, o.fd, attributes=attributes):
            return do()

    def _truncate[T](self, o: _Open, size: int, do: Callable[[], T], *, writes: bool = False, attributes: bool = False) -> T:
        if not writes:
            syscalls.access(f"/proc/self/fd/{o.fd}", os.W_OK)
        if (file := self._touch(o.key, o.fd, writes=writes)) is None:
            return do()
        with file.contents.lock:
            return self._clear(file, o.fd, size, _EVER, size, do, attributes=attributes)

    def _clear[T](self, file: File, fd: int, start: int, end: int, size: int, do: Callable[[], T], *, attributes: bool = False) -> T:
        """Log and run ``do``, which zeroes or cuts off the range from ``start`` to ``end`` and leaves the file with ``size`` bytes."""
        self._log.save(file, fd, start, end)
        attributes = attributes or bool(file.attributes[0] & _SET_ID)
        with self._changing(file, fd, attributes=attributes, empties=not size), contextlib.ExitStack() as held:
            try:
                return file.contents.clear(lambda: held.enter_context(files.readable(fd)), start, end, size, do)
            except Unreadable as e:
                self._log.abandon(f"a file cannot be read: {e.__cause__}")
                return do()

    @contextlib.contextmanager
    def _changing(self, file: File, fd: int, *, attributes: bool, empties: bool = False) -> Iterator[None]:
        if attributes:
            self._log.check_attributes(file, fd)
        self._log.begin_change(file, fd, 0, empties=empties)
        refused, size = False, file.contents.size
        try:
            yield
        except OSError as e:
            refused = e.errno not in PARTIAL and file.contents.size == size
            raise
        finally:
            self._log.end_metadata_change(file, fd, refused=refused, attributes=attributes)

    # -- directories that an undo has left in place --------------------------------------------------------------------------------------

    def lookup(self, q: Request) -> bytes | int | Deferred:
        if self._log.retained.names and p.name_at(q.body) in self._hidden(q.node):
            raise OSError(errno.ENOENT, "the guest has not made it yet")
        return self._plain[p.LOOKUP](q)

    def readdir(self, op: int, q: Request) -> bytes | int | Deferred:
        if not (self._log.retained.names and (hidden := self._hidden(q.node))):
            return self._plain[op](q)
        fh, offset, size, *_ = p.READ_IN.unpack_from(q.body)
        directories.seek(d := self._o.handles.directory(fh), offset, hidden)
        return directories.pack_names(d, size, self._o.nodes, with_entries=op == p.READDIRPLUS)

    def _hidden(self, node: int) -> list[bytes]:
        above = self._o.nodes.get(node)
        return self._log.retained.within(above.key, above.fd)

    def _take_over(self, q: Request, name: bytes, do: Callable[[Request], bytes] | None = None, *, is_directory: bool = False) -> bytes:
        """Answer a request to create ``name`` with the retained file of that name, by ``do`` or a lookup.  Returns b"" if there is none."""
        if not self._log.retained.names:
            return b""
        with self._log.names:
            if name not in self._hidden(q.node):
                return b""
            above, reply = self._o.nodes.get(q.node), b""
            if (st := _look(above.fd, name)) and stat.S_ISDIR(st.st_mode) == is_directory:
                self._o.nodes.changed(q.node)
                reply = self._make(q, name, do or (lambda q: self._o.nodes.lookup(q.node, name)), is_directory=is_directory, exists=True)
            self._log.retained.reveal(above.key, name)
            return reply

    # -- new names ---------------------------------------------------------------------------------------------------------------------

    def create(self, q: Request) -> bytes:
        name, body = p.name_at(q.body, p.CREATE_IN.size), q.body
        flags, *others = p.CREATE_IN.unpack_from(body)
        if self._log.retained.names:
            q.body = memoryview(p.CREATE_IN.pack(flags & ~os.O_EXCL, *others) + body[p.CREATE_IN.size :])
            if reply := self._take_over(q, name, self._o.create):
                return reply
        q.body = memoryview(p.CREATE_IN.pack(flags | os.O_EXCL, *others) + body[p.CREATE_IN.size :])
        try:
            return self._make(q, name, self._o.create)
        except FileExistsError:
            if flags & os.O_EXCL:
                raise
            q.body = body
            return self._create_existing(q, name)

    def _create_existing(self, q: Request, name: bytes) -> bytes:
        """Handle a CREATE whose name a process at home has just created."""
        with contextlib.ExitStack() as held:
            there = _Entry.of(self._o.nodes.own(q.node).fd, name, held)
            if there is None:
                return self.create(q)  # and has removed it again
            if p.CREATE_IN.unpack_from(q.body)[0] & os.O_TRUNC and stat.S_ISREG(there.st.st_mode):
                return self._truncate(there, 0, lambda: self._o.create(q))
            return self._o.create(q)

    def mknod(self, q: Request) -> bytes:
        if self._o.is_toolbox(q.node):
            return self._o.mknod(q)
        return self._take_over(q, name := p.name_at(q.body, p.MKNOD_IN.size)) or self._make(q, name, self._o.mknod)

    def mkdir(self, q: Request) -> bytes:
        name = p.name_at(q.body, p.MKDIR_IN.size)
        return self._take_over(q, name, is_directory=True) or self._make(q, name, self._o.mkdir, is_directory=True)

    def symlink(self, q: Request) -> bytes:
        return self._make(q, p.name_at(q.body), self._o.symlink)

    def _make(self, q: Request, name: bytes, do: Callable[[Request], bytes], *, is_directory: bool = False, exists: bool = False) -> bytes:
        log = self._log
        with log.names:
            above = self._o.nodes.own(q.node)
            if not exists and _exists(above.fd, name):
                return do(q)  # where it fails, and we were killed now, what is there would be taken for the guest's
            _may_change(above.fd)
            if (file := self._touch(above.key, above.fd)) is None:
                return do(q)
            log.note(r.Make(file.slot, name, is_directory), file)
            log.begin_change(file, above.fd, int(not file.new))
            refused = True
            try:
                reply = do(q)
                refused = False
            except NameTaken:
                refused = False
                log.note(r.New(0, (above.key[0], _NO_INODE)), file)  # a rollback finds that another process has removed it
                raise
            except BaseException:
                log.note(r.Failed(), file)
                raise
            finally:
                log.end_change(file, refused=refused)
            made = self._o.nodes.get(p.U64.unpack_from(reply)[0])
            log.note_created(made.key, made.fd)
            return reply

    def link(self, q: Request) -> bytes:
        name = p.name_at(q.body, p.U64.size)
        with self._log.names:
            old, above = self._o.nodes.own(p.U64.unpack_from(q.body)[0]), self._o.nodes.own(q.node)
            if _exists(above.fd, name):
                return self._o.link(q)  # likewise
            return self._names(lambda: self._o.link(q), lambda slots: r.Link(slots[0], name, old.key), above, old)

    # -- names that go -----------------------------------------------------------------------------------------------------------------

    def unlink(self, q: Request) -> bytes:
        return self._remove(q, self._o.unlink, is_directory=False)

    def rmdir(self, q: Request) -> bytes:
        return self._remove(q, self._o.rmdir, is_directory=True)

    def _remove(self, q: Request, do: Callable[[Request], bytes], *, is_directory: bool) -> bytes:
        name = p.name_at(q.body)
        with self._log.names, contextlib.ExitStack() as held:
            above = self._o.nodes.own(q.node)
            old = self._going(above.fd, name, held)
            if old is None or old.is_directory != is_directory:
                return do(q)  # which fails
            _may_change(above.fd, old.st)

            def record(slots: list[int]) -> r.Remove:
                return r.Remove(slots[0], name, old.key, self._log.keep(old.fd, old.st), is_directory)

            reply = self._names(lambda: do(q), record, above, *old.tracked, removed=old if above.is_remote else None)
            self._log.forget_file(old.key, old.links)
            return reply

    def rename(self, q: Request) -> bytes:
        return self._rename(q, p.U64.size, 0, self._o.rename)

    def rename2(self, q: Request) -> bytes:
        return self._rename(q, p.U64.size + 8, p.U32.unpack_from(q.body, p.U64.size)[0], self._o.rename2)

    def _rename(self, q: Request, offset: int, flags: int, do: Callable[[Request], bytes]) -> bytes:
        name = p.name_at(q.body, offset)
        new_name = p.name_at(q.body, offset + len(name) + 1)
        with self._log.names, contextlib.ExitStack() as held:
            above, below = self._o.nodes.own(q.node), self._o.nodes.own(p.U64.unpack_from(q.body)[0])
            exchange = bool(flags & RENAME_EXCHANGE)
            moved = _Entry.of(above.fd, name, held)
            replaced = _Entry.of(below.fd, new_name, held) if exchange else self._going(below.fd, new_name, held)
            if moved is None or (replaced is not None and (replaced.key == moved.key or flags & RENAME_NOREPLACE)):
                return do(q)  # which fails, or does nothing
            if flags & _RENAME_WHITEOUT:
                self._log.abandon("the guest has made a whiteout")
            if replaced and above.key[0] == below.key[0]:  # else EXDEV comes first
                _may_change(above.fd, moved.st)
                _may_change(below.fd, replaced.st)

            def record(slots: list[int]) -> r.Rename:
                kept = self._log.keep(replaced.fd, replaced.st) if replaced and not exchange else 0
                return r.Rename(
                    slots[0], name, slots[below is not above], new_name, moved.key, moved.is_directory, replaced.key if replaced else None,
                    replaced is not None and replaced.is_directory, kept, exchange,
                )  # fmt: skip

            others = replaced.tracked if replaced else ()
            removed = replaced if below.is_remote and not exchange else None
            reply = self._names(lambda: do(q), record, above, *([below] if below is not above else []), moved, *others, removed=removed)
            if replaced and not exchange:
                self._log.forget_file(replaced.key, replaced.links)
            return reply

    def _going(self, directory: int, name: bytes, held: contextlib.ExitStack) -> _Entry | None:
        """Return the file that is about to lose ``name``, or None."""
        st = _look(directory, name)
        if st is None:
            return None
        known = self._log.files.get(_key(st))
        if known is not None and known.new and st.st_nlink == 1:
            return _Entry(_key(st), -1, st)  # nothing will be left of it
        return _Entry.of(directory, name, held)

    def _names(
        self, do: Callable[[], bytes], record: Callable[[list[int]], r.Record], above: _Open, *others: _Open, removed: _Entry | None = None
    ) -> bytes:
        """Log and run ``do``, a namespace change in ``above`` that also affects ``others``.  ``record`` builds the record from all their
        slots.  ``removed`` is a remote file that loses its name.  It cannot be examined afterwards, and on NFS it must be closed first
        (:mod:`mig.homefs.nfs`).
        """

        def run() -> bytes:
            if removed is not None and removed.fd >= 0:
                os.dup2(above.fd, removed.fd, inheritable=False)  # its owner closes the number
            return do()

        log, touched = self._log, list[tuple[File, int]]()
        for o in (above, *others):
            if (file := self._touch(o.key, o.fd)) is None:
                return run()
            touched.append((file, o.fd))
        directory, refused = touched[0][0], True
        log.note(record([file.slot for file, _ in touched]), directory)
        for file, fd in touched:
            log.begin_change(file, fd, int(file is directory and not file.new))
        try:
            reply = run()
            refused = False
            return reply
        except NameTaken:
            refused = False
            raise
        except BaseException:
            log.note(r.Failed(), directory)
            raise
        finally:
            log.end_change(directory, refused=refused)
            for file, fd in touched[1:]:
                if removed is not None and fd == removed.fd:
                    log.end_removal(file, removed.links, refused=refused)
                else:
                    log.end_metadata_change(file, fd, refused=refused, attributes=False)


class _Open(Protocol):
    """A file's key and a descriptor for it."""

    @property
    def key(self) -> Key: ...
    @property
    def fd(self) -> int: ...


@dataclass(frozen=True)
class _Entry:
    """The file behind a directory entry.  ``fd`` is O_PATH, or -1 for a file that will vanish without needing a record."""

    key: Key
    fd: int
    st: os.stat_result

    @classmethod
    def of(cls, directory: int, name: bytes, held: contextlib.ExitStack) -> _Entry | None:
        """Open ``name`` in ``directory``, or return None.  ``held`` closes the descriptor."""
        try:
            fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
        except FileNotFoundError:  # after any other error the request might succeed without a record
            return None
        held.callback(os.close, fd)
        st = os.stat(fd)
        return cls(_key(st), fd, st)

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.st.st_mode)

    @property
    def links(self) -> int:
        return 1 if self.is_directory else self.st.st_nlink

    @property
    def tracked(self) -> tuple[_Entry, ...]:
        """This entry as a tuple, which is empty if the file needs no record."""
        return () if self.fd < 0 else (self,)


def _may_change(directory: int, going: os.stat_result | None = None) -> None:
    """Raise the kernel's error if the guest may not change entries in ``directory``, or may not remove the file ``going`` from it."""
    syscalls.access(f"/proc/self/fd/{directory}", os.W_OK | os.X_OK)
    if going is None:
        return
    if (st := os.stat(directory)).st_mode & stat.S_ISVTX and syscalls.setfsuid(-1) not in (0, st.st_uid, going.st_uid):
        raise OSError(errno.EPERM, "the directory is sticky")


def _exists(directory: int, name: bytes) -> bool:
    return os.access(name, os.F_OK, dir_fd=directory, follow_symlinks=False)


def _look(directory: int, name: bytes) -> os.stat_result | None:
    try:
        return os.stat(name, dir_fd=directory, follow_symlinks=False)
    except FileNotFoundError:
        return None


def _key(st: os.stat_result) -> Key:
    return st.st_dev, st.st_ino
