"""The FUSE protocol (linux/fuse.h, 7.x) as constants and structs, and the greeting that opens each of our connections.

A FUSE message carries its own length in its first four bytes, so that messages travel over TCP as they are, one after the other.
Constants keep the kernel's names; byte order is the machine's (both ends of a mount have the same architecture).
"""

from __future__ import annotations

import mmap
import os
from struct import Struct

MAX_WRITE = 1 << 20
"""Bytes of data in one READ or WRITE; 256 pages is what the kernel allows by default."""
MAX_MESSAGE = MAX_WRITE + 65536
"""Maximum length of a message in bytes, including headers and names."""
MAX_COPY = 0x7FFFF000
"""Bytes that one COPY_FILE_RANGE copies at most: the kernel's MAX_RW_COUNT."""

LENGTH_AND_OPCODE = Struct("=II")  # how IN_HEADER begins
IN_HEADER = Struct("=IIQQIIIHH")  # len, opcode, unique, nodeid, uid, gid, pid, total_extlen, padding
OUT_HEADER = Struct("=IiQ")  # len, error (or notification code), unique (0: notification)
ATTR = Struct("=6Q10I")  # ino, size, blocks, a/m/ctime, a/m/ctimensec, mode, nlink, uid, gid, rdev, blksize, flags
_MODE, _OWNER = 9, 11  # in ATTR
ATTR_OUT = Struct("=QII")  # attr_valid, attr_valid_nsec, dummy; then ATTR
ENTRY_OUT = Struct("=QQQQII")  # nodeid, generation, entry_valid, attr_valid, entry_valid_nsec, attr_valid_nsec; then ATTR
ENTRY_SIZE = ENTRY_OUT.size + ATTR.size
DIRENT = Struct("=QQII")  # ino, off, namelen, type; then the name, padded to 8
INIT_IN = Struct("=IIII")  # major, minor, max_readahead, flags; flags2 follows since 7.36
INIT_OUT = Struct("=IIIIHHIIHHIIHH20x")  # …, max_background, congestion, max_write, time_gran, max_pages, -, flags2, -, -, -
OPEN_IN = Struct("=II")  # flags, open_flags
ACCESS_IN = Struct("=II")  # mask, padding
OPEN_OUT = Struct("=QIi")  # fh, open_flags, backing_id
CREATE_IN = Struct("=IIII")  # flags, mode, umask, open_flags
MKNOD_IN = Struct("=IIII")  # mode, rdev, umask, padding
MKDIR_IN = Struct("=II")  # mode, umask
READ_IN = Struct("=QQIIQII")  # fh, offset, size, read/write_flags, lock_owner, flags, padding
WRITE_OUT = Struct("=II")  # size, padding
GETATTR_IN = Struct("=IIQ")  # getattr_flags, -, fh
SETATTR_IN = Struct("=IIQQQQQQIIIIIIII")  # valid, -, fh, size, lock_owner, atime, mtime, ctime, their nsec, mode, -, uid, gid, -
RELEASE_IN = Struct("=QIIQ")  # fh, flags, release_flags, lock_owner
FLUSH_IN = Struct("=QIIQ")  # fh, -, -, lock_owner
FSYNC_IN = Struct("=QI")  # fh, fsync_flags
LK_IN = Struct("=QQQQIIII")  # fh, owner, start, end, type, pid, lk_flags, padding
LK_OUT = Struct("=QQII")  # start, end, type, pid
STATFS_OUT = Struct("=5Q4I24x")  # blocks, bfree, bavail, files, ffree, bsize, namelen, frsize, padding
XATTR_IN = Struct("=II")  # size, flags (SETXATTR) or padding (GETXATTR)
XATTR_OUT = Struct("=II")  # size, padding
LSEEK_IN = Struct("=QQI")  # fh, offset, whence
LSEEK_OUT = Struct("=Q")
FALLOCATE_IN = Struct("=QQQI")  # fh, offset, length, mode
COPY_FILE_RANGE_IN = Struct("=7Q")  # fh_in, off_in, nodeid_out, fh_out, off_out, len, flags
FORGET_ONE = Struct("=QQ")  # nodeid, nlookup
INVAL_INODE_OUT = Struct("=Qqq")  # nodeid, off, len; off < 0: attributes only
INVAL_ENTRY_OUT = Struct("=QII")  # parent, namelen, flags; then the name and a zero byte
STORE_OUT = Struct("=QQII")  # nodeid, offset, size, padding; then the data
U32 = Struct("=I")
U64 = Struct("=Q")

# opcodes
LOOKUP, FORGET, GETATTR, SETATTR, READLINK, SYMLINK = range(1, 7)
MKNOD, MKDIR, UNLINK, RMDIR, RENAME, LINK, OPEN, READ, WRITE, STATFS, RELEASE = range(8, 19)
FSYNC, SETXATTR, GETXATTR, LISTXATTR, REMOVEXATTR, FLUSH, INIT, OPENDIR, READDIR, RELEASEDIR, FSYNCDIR = range(20, 31)
GETLK, SETLK, SETLKW, ACCESS, CREATE, INTERRUPT, BMAP, DESTROY, IOCTL, POLL, NOTIFY_REPLY, BATCH_FORGET = range(31, 43)
FALLOCATE, READDIRPLUS, RENAME2, LSEEK, COPY_FILE_RANGE = range(43, 48)

# INIT flags that we use; those from 32 on travel in flags2
ASYNC_READ = 1 << 0
POSIX_LOCKS = 1 << 1
ATOMIC_O_TRUNC = 1 << 3
BIG_WRITES = 1 << 5
DONT_MASK = 1 << 6
FLOCK_LOCKS = 1 << 10
AUTO_INVAL_DATA = 1 << 12
DO_READDIRPLUS = 1 << 13
READDIRPLUS_AUTO = 1 << 14
ASYNC_DIO = 1 << 15
PARALLEL_DIROPS = 1 << 18
MAX_PAGES = 1 << 22
CACHE_SYMLINKS = 1 << 23
HANDLE_KILLPRIV_V2 = 1 << 28
INIT_EXT = 1 << 30
HAS_EXPIRE_ONLY = 1 << 35
DIRECT_IO_ALLOW_MMAP = 1 << 36  # Linux 6.6
WANTED = (
    ASYNC_READ | POSIX_LOCKS | ATOMIC_O_TRUNC | BIG_WRITES | DONT_MASK | FLOCK_LOCKS | AUTO_INVAL_DATA | DO_READDIRPLUS
    | READDIRPLUS_AUTO | ASYNC_DIO | PARALLEL_DIROPS | MAX_PAGES | CACHE_SYMLINKS | HANDLE_KILLPRIV_V2 | DIRECT_IO_ALLOW_MMAP
)  # fmt: skip
"""The INIT flags that the server asks for.  WRITEBACK_CACHE is absent: it would break O_APPEND, mtime and size for processes at home."""

FATTR_MODE, FATTR_UID, FATTR_GID, FATTR_SIZE, FATTR_ATIME, FATTR_MTIME, FATTR_FH, FATTR_ATIME_NOW, FATTR_MTIME_NOW = (
    1 << n for n in range(9)
)
GETATTR_FH = 1 << 0
WRITE_CACHE = 1 << 0  # in the flags of WRITE: from dirty pages, not from write(2)
LOCKOWNER = 1 << 1  # in the flags of READ and WRITE: direct I/O of a system call, not the page cache's
FOPEN_DIRECT_IO = 1 << 0
FOPEN_KEEP_CACHE = 1 << 1
FOPEN_CACHE_DIR = 1 << 3
FOPEN_NOFLUSH = 1 << 5  # Linux 5.16
ONLY_MAPPED = os.O_RDONLY | os.O_APPEND | os.O_DSYNC
"""A meaningless combination of open(2) flags by which a cell signals that the guest only maps this file and gets no descriptor."""
ONLY_FLUSHED = os.O_RDONLY | os.O_APPEND | os.O_NOATIME
"""A combination of open(2) flags by which the keeper signals that it opens a file only to flush it (:mod:`mig.cell.write_back`)."""
PLAIN_READ = 0o100000 | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
"""The flags of OPEN that ask for nothing but reading.  The first is the kernel's O_LARGEFILE."""
FMODE_EXEC = 0x20  # in the flags of OPEN: the kernel opens a program to execute it
FSYNC_FDATASYNC = 1 << 0
LK_FLOCK = 1 << 0
OFFSET_MAX = (1 << 63) - 1

NOTIFY_BARRIER = 0
"""Our own notification code, never passed to the kernel.  The pump acknowledges it with :data:`BARRIER_ACK`."""
NOTIFY_RENAMED = 4096
"""Another of our own, which the pump passes to the keeper (:mod:`mig.homefs.coherence.renames`)."""
NOTIFY_INODE_BARRIER = 4097
"""A barrier that does not wait for the invalidations of entries.  The pump acknowledges it with :data:`INODE_BARRIER_ACK`."""
NOTIFY_INVAL_INODE = 2
NOTIFY_INVAL_ENTRY = 3
NOTIFY_STORE = 4
EXPIRE_ONLY = 1 << 0
BARRIER_ACK, INODE_BARRIER_ACK = 2, 3  # one byte each
OLD_BARRIER_ACK = 1
"""The :data:`BARRIER_ACK` of an older pump, which has one thread and ignores :data:`NOTIFY_INODE_BARRIER`."""

# our additions for the relay's cache (mig/relay/cache.c); home uses none of them unless a request has HAS_CACHE
HAS_CACHE, WOULD_CACHE = 1, 2  # in the padding of IN_HEADER
CACHEABLE, DROP_ALL = 1 << 63, 1 << 62  # in the unique number of a reply
IS_PREFETCH, WOULD_PREFETCH = 64, 128  # mig/relay/prefetch.c; the PID of such a LOOKUP is the node that it expects, or 0
PREFETCHABLE, PREFETCH_NUMBER = 1 << 57, 1 << 58  # in the unique number of a reply, and of a prefetch
LOCAL_HANDLE = 1 << 63
ORDERED_HANDLE = 1 << 62  # without LOCAL_HANDLE: nothing may overtake its RELEASE (mig/relay/release_order.c)
"""The mark of a file handle that the relay has made up.  It is followed by 31 bits of node ID and 32 of a counter."""
PIN = 4096
"""The opcode that makes home open the file behind a local handle, which is its body.  It has no reply."""
GENERATIONS = 1 << 14
MISSING_S = 3.0
"""Seconds for which the relay repeats that a name or an extended attribute is missing, or that an access is permitted."""
WANTS_LISTING = 16  # in the padding of IN_HEADER; ENOENT may then have a body: a zero byte, and each name with one
WANTS_LEASE, LEASED = 256, 1 << 56  # of a missing name (mig.homefs.coherence.negative_entries), or an open that may be pinned late
WANTS_NEIGHBOURS = 512  # of a GETXATTR or LISTXATTR; a CACHEABLE reply then ends with nodes and their number (mig/relay/xattrs.c)
WANTS_BIRTH = 16384  # of a GETATTR, whose reply then ends with the birth time; later entries have it as generation (mig/relay/statx.c)
UNKNOWN_BIRTH, NO_BIRTH, EPOCH = range(3)  # a birth time is one of these, or EPOCH plus nanoseconds
MAX_LISTED = 8192
"""The most names in the listing of a directory."""

# our additions for write-behind (mig/relay/behind.c); home uses none of them unless a request has WANTS_DELEGATION
WANTS_DELEGATION, IS_ANSWERED = 4, 8  # in the padding of IN_HEADER; a request that the relay has answered gets no reply
DELEGATED = 1 << 61  # in the unique number of a reply; for that to a GETATTR, see mig.homefs.coherence.own_writes
WANTS_ATTRIBUTES, HAS_ATTRIBUTES = 32, 1 << 59  # likewise; such a reply ends with a struct fuse_attr_out (mig/relay/attributes.c)
EXPECTS_STAT = 32768  # with WANTS_ATTRIBUTES: of any READ; of a CREATE or MKDIR, for the attributes of the directory
WANTS_NAMES = 1024  # of an OPENDIR, whose reply may then continue like one to READDIR (mig/relay/early_readdir.c)
WANTS_FILES, HAS_FILES = 2048, 1 << 55  # of a LOOKUP or OPEN, whose reply then ends with further ones (mig/relay/file_readahead.c)
WANTS_LINKED = 8192  # those may be for files with several links, and have the PID 1 then
WANTS_REOPEN = 4096  # of an OPEN, whose reply may then be LEASED without being CACHEABLE (mig/relay/reopen.c)
WANTS_IDLE = 1024  # likewise, instead of that (mig/relay/idle_handles.c)
WANTS_WIDE_WINDOW = 512  # of a WRITE, whose DELEGATED reply may then be CACHEABLE (mig/relay/bulk_writes.c)
SYNC = 4097
"""The opcode whose empty reply confirms all earlier requests of its connection."""
SYNC_NUMBER = 1 << 60
"""The unique number of a reply to SYNC that confirms nothing, and only carries marks."""
RETURN_LOCKS = 4098
"""The opcode that ends a delegation of locks.  It has the unique number of the request that obtained that, and no reply."""
WINDOW = 1 << 20
"""The most disk space, in bytes, that the writes which the relay has answered and home has not confirmed may need."""
WIDE_WINDOW = 4 << 20
"""The same for a handle that has got the wide window."""

# our greeting
GREETING = Struct("=32s4s16s")  # token, kind, mount id
REQUESTS = b"FUSE"
NOTIFICATIONS = b"NOTI"
ACCEPTED = b"mgfs"
"""The server's reply to a valid greeting.  A client with a wrong token is disconnected without a reply."""
TOKEN_SIZE = 32
MOUNT_ID_SIZE = 16


def init_out(minor: int, offered: int) -> bytes:
    """Return the reply to INIT, which enables the wanted flags that the kernel offers."""
    flags = offered & WANTED | (offered & INIT_EXT)
    return INIT_OUT.pack(
        7, min(minor, 38), MAX_WRITE, flags & 0xFFFFFFFF, 64, 48, MAX_WRITE, 1, MAX_WRITE // 4096, 0, flags >> 32, 0, 0, 0
    )  # fmt: skip


def offered_flags(body: memoryview) -> tuple[int, int]:
    """Return the minor version and the 64 flag bits of an INIT request; flags2 only counts with INIT_EXT."""
    _, minor, _, flags = INIT_IN.unpack_from(body)
    if flags & INIT_EXT and len(body) >= INIT_IN.size + 4:
        flags |= U32.unpack_from(body, INIT_IN.size)[0] << 32
    return minor, flags


def name_at(body: memoryview, offset: int = 0) -> bytes:
    """Return the NUL-terminated bytes at ``offset``.  Raises ``ValueError`` if there is no terminator."""
    b = bytes(body[offset:])
    return b[: b.index(0)]


def mode_of(entry: bytes) -> int:
    """Return the ``st_mode`` in a packed entry."""
    return int(ATTR.unpack_from(entry, ENTRY_OUT.size)[_MODE])


def made_by(uid: int, entry: bytes) -> bytes:
    """Return ``entry`` with ``uid``, on whose behalf the host's kernel created the file, as its owner.

    The owner at home may differ: files that CRIU creates as root belong to the guest.  In a sticky, world-writable directory the kernel
    would then fail the open with EACCES (``fs.protected_regular``).  The altered attributes are uncacheable, so the kernel fetches the
    real ones next.
    """
    attr = list(ATTR.unpack_from(entry, ENTRY_OUT.size))
    if attr[_OWNER] == uid:
        return entry
    attr[_OWNER] = uid
    return with_expired_attributes(entry[: ENTRY_OUT.size] + ATTR.pack(*attr))


def with_expired_attributes(entry: bytes) -> bytes:
    """Return ``entry`` with an attribute timeout of zero, so that the kernel sends a GETATTR before a program sees them."""
    node, generation, entry_s, _, entry_ns, _ = ENTRY_OUT.unpack_from(entry)
    return ENTRY_OUT.pack(node, generation, entry_s, 0, entry_ns, 0) + entry[ENTRY_OUT.size :]


def lazy_buffer(size: int) -> memoryview:
    """Return a message buffer whose pages take memory only once they are used. A ``bytearray`` would write to all of them."""
    return memoryview(mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
