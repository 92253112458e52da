"""The handlers of the FUSE requests of one mount.

A handler takes a :class:`Request` and returns the reply's body; an ``OSError`` becomes the guest's errno.  READ returns the number of
bytes that it left in the request's buffer.  Requests that open, create or change something run as the guest
(:data:`mig.homefs.request.AS_GUEST`), so that home's kernel checks permissions and assigns owners; the others work on open files.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Callable
from functools import cache, partial

from mig.homefs import directories, headroom, ioctls, latency, threads
from mig.homefs import protocol as p
from mig.homefs.callers import AskCaller
from mig.homefs.coherence.contents import Revoke, SharingTracker
from mig.homefs.coherence.file_state import CacheMode
from mig.homefs.coherence.mappings import SharedMappings
from mig.homefs.guest import READS, WRITES, Key
from mig.homefs.handles import HandleTable, OpenDirectory, OpenFile, close
from mig.homefs.locks.table import LockTable
from mig.homefs.name_operations import NameOperations, component
from mig.homefs.node import Node, Version, settled, version
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, InOrder, Request
from mig.homefs.special import privileged_programs
from mig.homefs.special.busy_programs import after_writers
from mig.homefs.special.databases import Databases, Origins
from mig.homefs.special.getcpu_files import GetcpuFiles
from mig.homefs.special.service_sockets import SocketProxies
from mig.homefs.special.synthetic import SyntheticFiles
from mig.kernel import inotify, openers, procfs, syscalls
from mig.kernel.syscalls import RENAME_EXCHANGE

__all__ = ["FALLOC_KEEP_SIZE", "RENAME_EXCHANGE", "Deferred", "InOrder", "Operations", "Request"]

_NOT_AT_HOME = os.O_CREAT | os.O_EXCL | os.O_NOCTTY | os.O_NOFOLLOW | os.O_DIRECT | os.O_NONBLOCK | p.FMODE_EXEC
"""Flags of open(2) that the host's kernel has dealt with, or that would change how the server itself reads and writes."""

_PREFETCH_MASK = os.O_ACCMODE | ioctls.TO_BE_BOUND
"""Of these flags of open(2), a prefetch (:mod:`mig.homefs.client.prefetch`) has only O_NONBLOCK."""
FALLOC_KEEP_SIZE = 1
_RIGHTS = p.FATTR_MODE | p.FATTR_UID | p.FATTR_GID


class Operations(NameOperations):
    """The FUSE request handlers of one mount, and their dispatch table."""

    def __init__(
        self,
        nodes: NodeTable,
        handles: HandleTable,
        locks: LockTable,
        mapped: SharedMappings,
        synthetic: SyntheticFiles,
        sharing: SharingTracker,
        drop: Revoke,
        kept: Callable[[Key], bool],
        in_order: InOrder,
        offered: SocketProxies,
        origins: Origins,
        warn: Callable[[str], None],
        ask: AskCaller,
        on_close: Callable[[OpenFile], None],
    ) -> None:
        super().__init__(nodes, synthetic, in_order, offered, warn)
        self.handles, self.locks, self._mapped = handles, locks, mapped
        self._sharing, self._invalidate, self._is_cached = sharing, drop, kept
        self._on_close = on_close
        self._ahead: dict[int, Version | None] = {}
        self.databases = Databases(origins, self.arrival, warn)
        self._getcpu_files = GetcpuFiles(self.arrival, ask, in_order)
        self._has_warned, self._warn_once = False, cache(warn)
        self.keeper_answers = False  # about callers: mig.homefs.callers
        self.expires_only = False  # the host's kernel can expire a name without dropping what is mounted on it (Linux 6.2)
        self.maps_direct = False  # it can map a file shared that bypasses its page cache (Linux 6.6)
        self.table: dict[int, Callable[[Request], bytes | int | Deferred]] = {
            p.LOOKUP: self.lookup, p.GETATTR: self.getattr, p.SETATTR: self.setattr, p.READLINK: self.readlink, p.SYMLINK: self.symlink,
            p.MKNOD: self.mknod, p.MKDIR: self.mkdir, p.UNLINK: self.unlink, p.RMDIR: self.rmdir, p.RENAME: self.rename,
            p.RENAME2: self.rename2, p.LINK: self.link, p.OPEN: self.open, p.CREATE: self.create, p.READ: self.read, p.WRITE: self.write,
            p.STATFS: self.statfs, p.RELEASE: self.release, p.FSYNC: self.fsync, p.FLUSH: self.flush, p.INIT: self.init,
            p.OPENDIR: self.opendir, p.READDIR: self.readdir, p.READDIRPLUS: self.readdirplus, p.RELEASEDIR: self.release,
            p.FSYNCDIR: self.fsyncdir, p.GETLK: self.getlk, p.SETXATTR: self.setxattr, p.GETXATTR: self.getxattr,
            p.LISTXATTR: self.listxattr, p.REMOVEXATTR: self.removexattr, p.LSEEK: self.lseek, p.FALLOCATE: self.fallocate,
            p.IOCTL: self.ioctl, p.DESTROY: self.destroy, p.ACCESS: self.access,
        }  # fmt: skip

    def init(self, r: Request) -> bytes:
        minor, offered = p.offered_flags(r.body)
        self.expires_only = bool(offered & p.HAS_EXPIRE_ONLY)
        self.maps_direct = bool(offered & p.DIRECT_IO_ALLOW_MMAP)
        return p.init_out(minor, offered)

    def destroy(self, r: Request) -> bytes:
        return b""

    # -- attributes --------------------------------------------------------------------------------------------------------------------

    def getattr(self, r: Request) -> bytes:
        flags, _, fh = p.GETATTR_IN.unpack_from(r.body)
        if flags & p.GETATTR_FH and self._sharing.shared(key := self.handles.file(fh).key):
            self._mapped.begins_to_read(key, r.pid)
        return self.nodes.attributes(r.node, to_read=bool(flags & p.GETATTR_FH))

    def setattr(self, r: Request) -> bytes | Deferred:
        if r.cache & p.IS_ANSWERED and not p.U32.unpack_from(r.body)[0] & _RIGHTS:  # the host has dropped the times, as after a write
            self.nodes.changed(r.node)
            self._set_attributes(r)
            return b""
        with self.nodes.replacing_attributes(r.node):
            valid = self._set_attributes(r)
        reply = self.nodes.attributes(r.node, is_applied=True)
        # the host must know a directory's new permissions, and the attributes of its aliases, before the guest continues
        must_wait = not (node := self.nodes.get(r.node)).regular and (valid & _RIGHTS or self.nodes.has_aliases(node.key))
        return Deferred(self.in_order, reply) if must_wait else reply

    def _set_attributes(self, r: Request) -> int:
        """Execute a SETATTR, and return the mask of what it has set."""
        valid, _, fh, size, _, at, mt, _, an, mn, _, mode, _, uid, gid, _ = p.SETATTR_IN.unpack_from(r.body)
        path = self.nodes.path(r.node)
        if valid & (p.FATTR_UID | p.FATTR_GID):
            os.chown(path, uid if valid & p.FATTR_UID else -1, gid if valid & p.FATTR_GID else -1)
        if valid & p.FATTR_MODE:  # after chown, which clears set-id bits
            self.nodes.sets_mode(r.node, mode & 0o7777, r.uid)
            os.chmod(path, mode & 0o7777)
        if valid & p.FATTR_SIZE:
            if valid & p.FATTR_FH:
                os.ftruncate(self.handles.file(fh).fd, size)
            else:
                os.truncate(path, size)
        if valid & (p.FATTR_ATIME | p.FATTR_MTIME):
            # "now" stays "now": a user who may write may set that, but no other time
            a = (at, syscalls.UTIME_NOW if valid & p.FATTR_ATIME_NOW else an) if valid & p.FATTR_ATIME else (0, syscalls.UTIME_OMIT)
            m = (mt, syscalls.UTIME_NOW if valid & p.FATTR_MTIME_NOW else mn) if valid & p.FATTR_MTIME else (0, syscalls.UTIME_OMIT)
            syscalls.utimensat(path.encode(), a, m)
        return int(valid)

    def getxattr(self, r: Request) -> bytes:
        size, _ = p.XATTR_IN.unpack_from(r.body)
        name = p.name_at(r.body, p.XATTR_IN.size)
        if name == b"security.capability":  # the mount is nosuid: never used, but asked for at each exec
            raise OSError(errno.ENODATA, "no file capabilities here")
        return _sized(os.getxattr(self.nodes.path(r.node), name), size)

    def listxattr(self, r: Request) -> bytes:
        size, _ = p.XATTR_IN.unpack_from(r.body)
        return _sized(b"".join(os.fsencode(n) + b"\0" for n in os.listxattr(self.nodes.path(r.node))), size)

    def setxattr(self, r: Request) -> bytes:
        size, flags = p.XATTR_IN.unpack_from(r.body)
        name = p.name_at(r.body, p.XATTR_IN.size)
        start = p.XATTR_IN.size + len(name) + 1
        os.setxattr(self.nodes.path(r.node), name, r.body[start : start + size], flags)
        self.nodes.touched(r.node)
        return b""

    def removexattr(self, r: Request) -> bytes:
        os.removexattr(self.nodes.path(r.node), p.name_at(r.body))
        self.nodes.touched(r.node)
        return b""

    def statfs(self, r: Request) -> bytes:
        v = os.fstatvfs(self.nodes.get(r.node).fd)
        return p.STATFS_OUT.pack(v.f_blocks, v.f_bfree, v.f_bavail, v.f_files, v.f_ffree, v.f_bsize, v.f_namemax, v.f_frsize, 0)

    # -- open files ------------------------------------------------------------------------------------------------------------------

    def access(self, r: Request) -> bytes:
        """Check permissions for access(2) and chdir(2), on a host that leaves all checks to home."""
        mask, _ = p.ACCESS_IN.unpack_from(r.body)
        self.nodes.on_any_mount(r.node, lambda path: syscalls.access(path, mask & 7))
        return b""

    def open(self, r: Request) -> bytes | Deferred:
        flags, _ = p.OPEN_IN.unpack_from(r.body)
        if _only_flushes(r, flags) and READS | WRITES in self.handles.modes((node := self.nodes.get(r.node)).key):
            node.handles += 1  # the descriptor is O_PATH: it allows nothing, so nothing is checked, and the host keeps its pages
            return p.OPEN_OUT.pack(self.handles.add(OpenFile(os.dup(node.fd), r.node, flags, r.pid, node.key)), p.FOPEN_KEEP_CACHE, 0)
        if flags & p.FMODE_EXEC:  # read permission is not enough
            self.nodes.on_any_mount(r.node, lambda path: syscalls.access(path, os.X_OK))
        return self._open(r, self.nodes.own(r.node), flags, flags)

    def may_execute(self, r: Request) -> bool:
        """Return whether this OPEN is for execution and the guest, whose credentials the thread has, may execute the file."""
        flags, _ = p.OPEN_IN.unpack_from(r.body)
        node = self.nodes.own(r.node)
        return bool(flags & p.FMODE_EXEC) and os.access(f"/proc/self/fd/{node.fd}", os.X_OK, effective_ids=True)

    def open_to_execute(self, r: Request) -> bytes | Deferred:
        """Open as root a program that the guest may execute but not read, as the kernel does for execve(2)."""
        flags, _ = p.OPEN_IN.unpack_from(r.body)
        return self._open(r, self.nodes.own(r.node), os.O_RDONLY, flags)

    def open_held(self, r: Request, access: Callable[[Key], int | None]) -> bytes | Deferred | None:
        """Open a file as root if ``access`` shows that the guest already holds it with the requested mode; else return None."""
        flags, _ = p.OPEN_IN.unpack_from(r.body)
        node = self.nodes.get(r.node)
        wanted = (READS, WRITES, READS | WRITES)[flags & os.O_ACCMODE]
        if flags & os.O_TRUNC or wanted & ~(access(node.key) or 0):
            return None
        return self._open(r, node, flags, flags)

    def open_held_directory(self, r: Request, access: Callable[[Key], int | None]) -> bytes | None:
        """Open as root a directory that the guest holds, else return None.  It is readable only if the guest has it open."""
        node = self.nodes.get(r.node)
        held = access(node.key)
        if held is None:
            return None
        return self._opened_directory(r, node, os.O_RDONLY if held & READS else os.O_PATH)

    def create(self, r: Request) -> bytes:
        flags, mode, umask, _ = p.CREATE_IN.unpack_from(r.body)
        name = component(r.body, p.CREATE_IN.size)
        directory = self.nodes.directory(r.node)
        headroom.check_open(directory.fd, self.handles.count())
        os.umask(umask)
        # NONBLOCK: something that waits (a FIFO) may have taken the name at home just now
        wanted = flags & ~_NOT_AT_HOME | flags & os.O_EXCL | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        try:
            fd = os.open(name, wanted | os.O_EXCL, mode & 0o7777, dir_fd=directory.fd)
            r.changes = ((directory.key, inotify.IN_CREATE, name),)
        except FileExistsError:
            if flags & os.O_EXCL:
                raise
            fd = os.open(name, wanted, mode & 0o7777, dir_fd=directory.fd)
        self.nodes.changed(r.node)
        try:
            entry = self.nodes.adopt(os.open(f"/proc/self/fd/{fd}", os.O_PATH | os.O_CLOEXEC), r.node, name)
        except OSError:
            os.close(fd)
            raise
        r.node = p.U64.unpack_from(entry)[0]
        node = self.nodes.get(r.node)
        if node.regular:
            self._sharing.created(node, fd, wanted)
        if r.changes:  # its fresh timestamps are the guest's own, so the event of its close needs no invalidation
            node.changed = time.monotonic()
        size = p.ATTR.unpack_from(entry, p.ENTRY_OUT.size)[1]
        return p.made_by(r.uid, entry) + self._opened(r, node, fd, flags, 0, size=size)

    def _open(self, r: Request, node: Node, mode: int, flags: int) -> bytes | Deferred:
        """Open the node's file as ``mode`` says; ``flags`` are the guest's."""
        path, mode = f"/proc/self/fd/{node.fd}", mode & ~_NOT_AT_HOME | os.O_CLOEXEC
        if _to_be_bound(r, flags):
            mode &= ~ioctls.TO_BE_BOUND
        self.nodes.check_not_stale(node)
        headroom.check_open(node.fd, self.handles.count())
        if not node.regular:
            return self._opened(r, node, os.open(path, mode), flags, 0)
        fd = self._sharing.open(node, path, mode)
        if mode & os.O_TRUNC:
            node.host_size, node.has_shrunk = 0, False
            self.nodes.changed(node.id)
        now, standing = version(os.fstat(fd)), self._sharing.cache_mode(node.key)
        kept = node.version == now or (standing is CacheMode.ALONE and node.handles and node.opened == now)
        node.opened = now if standing is CacheMode.ALONE and not mode & os.O_ACCMODE else None
        keeps = standing in (CacheMode.ALONE, CacheMode.UNKNOWN) and kept
        is_known = node.attrs_until <= time.monotonic() or node.has_version(now)
        reply = self._opened(r, node, fd, flags, p.FOPEN_KEEP_CACHE if keeps else 0, size=now[2])
        node.version = settled(now) if standing is CacheMode.UNKNOWN and node.has_timestamps else None
        self.nodes.recheck_pages(node, now)
        node.is_privileged = bool(flags & p.FMODE_EXEC) and privileged_programs.check(fd, r.uid, self._warn_once)
        held: bytes | Deferred = reply
        if flags & p.FMODE_EXEC and node.executed != now and self._sharing.may_have_writer(node.key):

            def invalidate(then: Callable[[], None]) -> None:
                node.executed = now if standing is CacheMode.UNKNOWN else None
                self._invalidate(node.key, then)

            release = partial(self._release, node.id, p.OPEN_OUT.unpack(reply)[0])
            held = after_writers(self._sharing, node.key, reply, invalidate=invalidate, release=release)
        elif not is_known or (standing is CacheMode.SHARED and self._is_cached(node.key)):
            held = Deferred(partial(self._invalidate, node.key), reply)
        return held if mode & os.O_ACCMODE else self._getcpu_files.hold(r, node, fd, held)

    def _opened(self, r: Request, node: Node, fd: int, flags: int, reply: int, size: int = 0) -> bytes:
        node.handles += 1
        if node.regular and not reply & p.FOPEN_KEEP_CACHE:  # an overlay may have copied it up
            node.has_timestamps = openers.has_timestamps(fd, node.filesystem)
        if flags & os.O_APPEND and (flags & os.O_WRONLY or (flags & os.O_RDWR and self.maps_direct)):
            # bypass the host's page cache, which splits writes, and does not know the end of a file to which others append too
            reply = p.FOPEN_DIRECT_IO
        if r.uid == 0 and node.regular and _to_be_bound(r, flags):
            reply = p.FOPEN_DIRECT_IO
        if generated := node.regular and node.filesystem not in openers.OWN and not r.changes and _is_generated(node, fd, flags):
            reply = p.FOPEN_DIRECT_IO  # the page cache reads no further than the size
        if r.uid == 0 and flags & (os.O_ACCMODE | p.ONLY_MAPPED) == p.ONLY_MAPPED:
            reply |= p.FOPEN_NOFLUSH  # closing this file must not release locks
            self._ahead[node.id] = settled(version(os.fstat(fd)))
        no_flush = r.uid != 0 and not flags & os.O_ACCMODE and node.is_code and not self.locks.has_record_locks(node.id)
        ends = self._sharing.close if node.regular else close
        salt = self.databases.salt(node, fd, flags, r.uid) if node.regular and not generated else 0
        if node.is_remote:
            node.user = syscalls.file_ids()
        opened = OpenFile(fd, r.node, flags, r.pid, node.key, close=ends, salt=salt, generated=generated, no_flush=no_flush)
        self.arrival.has_opened = True
        if self.arrival.is_restoring(r.uid):
            opened.is_restored, opened.is_renumbered = self.arrival.is_surely_restoring(r.uid), self.arrival.is_renumbered
            if self.arrival.is_leaving_home(r.uid):
                self._check_number(node, fd, flags)
        handle = self.handles.add(opened, p.ORDERED_HANDLE * node.is_on_nfs)
        if size > node.host_size:
            self.nodes.growth.opened(node, opened, size)
        return p.OPEN_OUT.pack(handle, reply | p.FOPEN_NOFLUSH * no_flush, 0)

    def _check_number(self, node: Node, fd: int, flags: int) -> None:
        """Warn, once, if a file that the guest has brought along from home has another inode number here."""
        has_no_descriptor = flags & (os.O_ACCMODE | p.ONLY_MAPPED) == p.ONLY_MAPPED or flags & _PREFETCH_MASK == os.O_NONBLOCK
        if self._has_warned or has_no_descriptor or node.virtual or not self.nodes.numbers.is_displaced(node.key, node.number):
            return
        self._has_warned = True
        what = f"its open file {procfs.readlink(f'/proc/self/fd/{fd}')} has another inode number away from home"
        self.warn(f"{what}, because a file on another file system has the same; it may have taken its file for a new one")

    def opened_ahead(self) -> tuple[set[int], set[int]]:
        """Classify the files that the next host opened before the guest was frozen.  Returns the unchanged nodes and those to
        invalidate.
        """
        ahead, self._ahead = self._ahead, {}
        same, changed = set(), set()
        opened = [node for number in ahead if (node := self.nodes.by_id.get(number)) is not None and node.regular and node.handles]
        current = {node.id for node in latency.where(lambda node: ahead[node.id] == version(os.stat(node.fd)), opened)}
        for node in opened:
            if node.id in current and self._sharing.untouched(node.key):
                same.add(node.id)
            elif node.id not in current or self._sharing.cache_mode(node.key) is not CacheMode.UNKNOWN:  # on NFS only its times are known
                node.opened = node.version = None
                changed.add(node.id)
        return same, changed

    def read(self, r: Request) -> int | Deferred:
        fh, offset, size, flags, *_ = p.READ_IN.unpack_from(r.body)
        f = self.handles.file(fh)
        self.nodes.mark_cached(r.node)
        may_be_fault = not flags & p.LOCKOWNER and not r.cache & p.IS_PREFETCH
        if may_be_fault and self._sharing.shared(f.key) and not self._mapped.reads(f.key, r.pid, f.fd):
            return self._read_shared_page(f, min(size, p.MAX_WRITE), offset)
        done = f.read_into(r.data[:size], offset)
        self._sharing.check_program(f.key, f.fd)  # afterwards, because a write changes the mtime before the data
        return done

    def _read_shared_page(self, f: OpenFile, size: int, offset: int) -> Deferred:
        def begin(answer: Callable[[], None]) -> None:
            def in_thread() -> None:  # the caller may be the thread that receives the keeper's answers
                threads.start("program", answer)

            self._mapped.touched(f.key, f.fd, in_thread if self._sharing.is_program(f.key) else answer)

        def reply() -> bytes:
            data = self._mapped.answer(f.key, f.fd, size, offset)
            self._sharing.check_program(f.key, f.fd)
            return data

        return Deferred(begin, reply)

    def write(self, r: Request) -> bytes:
        fh, offset, size, flags, *_ = p.READ_IN.unpack_from(r.body)
        data = r.body[p.READ_IN.size : p.READ_IN.size + size]
        self.nodes.mark_cached(r.node)
        if not flags & p.WRITE_CACHE:  # first, or its event could pass for home's; the host drops size and times even if it fails
            self.nodes.changed(r.node)
        if flags & p.WRITE_CACHE:
            n = self._mapped.write_back((f := self.handles.file(fh)).key, f.fd, f.flags, data, offset)
        elif r.through >= 0:
            n = os.write(r.through, data)
        else:
            n = self.handles.write(fh, data, offset)
        self.nodes.changed(r.node, 0 if flags & p.WRITE_CACHE else offset + n)
        return p.WRITE_OUT.pack(n, 0)

    def lseek(self, r: Request) -> bytes | Deferred:
        """Find data or a hole.  An invalidation first writes back any dirty mapped pages; for CRIU the keeper has done that."""
        fh, offset, whence = p.LSEEK_IN.unpack_from(r.body)

        def reply() -> bytes:
            return p.LSEEK_OUT.pack(os.lseek(self.handles.file(fh).fd, offset, whence))

        node = self.nodes.get(r.node)
        may_be_dirty = r.uid and node.read and any(f.flags & os.O_RDWR for f in self.handles.of_node(r.node))
        return Deferred(partial(self._invalidate, node.key), reply) if may_be_dirty else reply()

    def fallocate(self, r: Request) -> bytes:
        fh, offset, length, mode = p.FALLOCATE_IN.unpack_from(r.body)
        syscalls.fallocate(self.handles.file(fh).fd, mode, offset, length)
        self.nodes.changed(r.node, 0 if mode & FALLOC_KEEP_SIZE else offset + length)
        return b""

    def fsync(self, r: Request) -> bytes:
        fh, flags = p.FSYNC_IN.unpack_from(r.body)
        f = self.handles.file(fh)
        self._mapped.unwritten.report(f.key)
        if flags & p.FSYNC_FDATASYNC:
            os.fdatasync(f.fd)
        else:
            os.fsync(f.fd)
        return b""

    def ioctl(self, r: Request) -> bytes:
        raise OSError(errno.ENOTTY, "ioctls stay on the host")

    def flush(self, r: Request) -> bytes:
        fh, _, _, owner = p.FLUSH_IN.unpack_from(r.body)
        self.locks.flush(r.node, fh, owner, is_crius=self.arrival.is_surely_restoring(r.uid))
        if (f := self.handles.files.get(fh)) is not None and f.flags & os.O_ACCMODE:
            self._write_to_server(f)
            self._mapped.unwritten.report(f.key)
        return b""

    def _write_to_server(self, f: OpenFile) -> None:
        if f.flags & os.O_ACCMODE and not f.generated and self._sharing.is_remote(f.key):
            self._mapped.unwritten.flush(f.key, f.fd)

    def release(self, r: Request) -> bytes:
        self._release(r.node, p.RELEASE_IN.unpack_from(r.body)[0])
        return b""

    def _release(self, node_id: int, number: int) -> None:
        if (f := self.handles.files.get(number)) is not None and self._sharing.is_remote(f.key):
            with contextlib.suppress(OSError):  # no descriptor is left; the file must be closed all the same
                self._write_to_server(f)  # a mapping outlasts the last FLUSH
        if f is not None:
            self._on_close(f)
        self.locks.release(number)
        node = self.nodes.by_id.get(node_id)
        if node is not None and node.has_timestamps and self._sharing.cache_mode(node.key) is CacheMode.ALONE:
            node.version = settled(node.opened or version(os.stat(node.fd)))
        if self.handles.release(number) is not None and node is not None:
            node.handles -= 1
            self.nodes.let_go(node)

    # -- directories -----------------------------------------------------------------------------------------------------------------

    def opendir(self, r: Request) -> bytes:
        node = self.nodes.own(r.node)
        self.nodes.check_not_stale(node)
        return self._opened_directory(r, node, os.O_RDONLY)

    def _opened_directory(self, r: Request, node: Node, mode: int) -> bytes:
        headroom.check_open(node.fd, self.handles.count())
        fd = os.open(f"/proc/self/fd/{node.fd}", mode | os.O_DIRECTORY | os.O_CLOEXEC)
        node.handles, node.lacks_atime = node.handles + 1, True
        return p.OPEN_OUT.pack(self.handles.add(OpenDirectory(fd, r.node, node.key)), 0, 0)

    def readdir(self, r: Request) -> bytes:
        return self._readdir(r, plus=False)

    def readdirplus(self, r: Request) -> bytes:
        return self._readdir(r, plus=True)

    def _readdir(self, r: Request, *, plus: bool) -> bytes:
        fh, offset, size, *_ = p.READ_IN.unpack_from(r.body)
        d = self.handles.directory(fh)
        directories.seek(d, offset, self.synthetic.names(d.key))
        return directories.pack_names(d, size, self.nodes, with_entries=plus)

    def fsyncdir(self, r: Request) -> bytes:
        fh, _ = p.FSYNC_IN.unpack_from(r.body)
        os.fsync(self.handles.directory(fh).fd)
        return b""

    # -- locks (SETLK and SETLKW may be answered later, by the channel) ------------------------------------------------------------------

    def getlk(self, r: Request) -> bytes | Deferred:
        if not self.locks.is_closing(r.node, r.body):
            return self.locks.test(r.node, r.body)
        node, body = r.node, memoryview(bytes(r.body))

        def begin(answer: Callable[[], None]) -> None:
            threads.start("closing", self.locks.after_closing, node, body, partial(self.in_order, answer))

        return Deferred(begin, partial(self.locks.test, node, body))


def _is_generated(node: Node, fd: int, flags: int) -> bool:
    """Whether a regular file lies in sysfs, a cgroup file system or another one that stores nothing."""
    if os.major(node.key[0]) or (st := os.fstat(fd)).st_blocks:
        return False
    if node.is_remote and (st.st_size or flags & os.O_ACCMODE):
        return False  # a FUSE daemon need not count blocks, and direct I/O would keep its real files from being mapped
    return not os.fstatvfs(fd).f_blocks


def _to_be_bound(r: Request, flags: int) -> bool:
    return r.uid == 0 and flags & ioctls.TO_BE_BOUND == ioctls.TO_BE_BOUND


def _only_flushes(r: Request, flags: int) -> bool:
    return r.uid == 0 and flags & (os.O_ACCMODE | p.ONLY_FLUSHED | ioctls.TO_BE_BOUND) == p.ONLY_FLUSHED


def _sized(value: bytes, size: int) -> bytes:
    """Return the reply to GETXATTR or LISTXATTR: ``value``, or only its length if ``size`` is 0."""
    if size == 0:
        return p.XATTR_OUT.pack(len(value), 0)
    if len(value) > size:
        raise OSError(errno.ERANGE, "the value is longer than the buffer")
    return value
