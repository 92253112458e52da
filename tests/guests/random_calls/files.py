"""Files with and without names, directories, named pipes and locks, all below the first working directory."""

import fcntl
import os
import stat
import struct

from random_calls.descriptors import SEEKABLE
from random_calls.step import action, descriptors, observer, syscall

TOP = os.getcwd()
NAMES = "a", "b", "c", "d/a", "d/b", "e/a"
DIRECTORIES = "d", "e", "d/e"
OFFSETS = 0, 0, 1, 100, 4096, 5000, 8192, 20000
SYS_FALLOCATE, KEEP_SIZE, PUNCH_HOLE = 285, 1, 3
SYS_RENAMEAT2, AT_FDCWD, RENAME_EXCHANGE = 316, -100, 2


def path(step, names=NAMES):
    """Return a path relative to the working directory, or with ``~`` for the first one."""
    return step.choice(("", "~/", "~/")) + step.choice(names)


def on_paths(step, function, *args):
    return step.call(lambda *given: function(*(TOP + a[1:] if str(a)[0] == "~" else a for a in given)), *args, name=function.__name__)


def listing(directory):
    entries = ((e.name, e.stat(follow_symlinks=False)) for e in os.scandir(directory))
    return sorted((name, stat.filemode(s.st_mode), *((s.st_size, s.st_nlink) if stat.S_ISREG(s.st_mode) else ())) for name, s in entries)


def time_set(fd):
    """Return the modification time if a step has set it."""
    return seconds if (seconds := os.fstat(fd).st_mtime) < 10**9 else None


@observer
def observe(step):
    step.call(lambda: os.getcwd().replace(TOP, "~"), name="getcwd")
    for directory in (".", "~", *(f"~/{d}" for d in DIRECTORIES)):
        on_paths(step, listing, directory)
    for _, fd in sorted(descriptors.items()):
        if fd.kind == "file":
            step.call(time_set, fd)
        if fd.kind == "memfd":
            step.call(fcntl.fcntl, fd, fcntl.F_GET_SEALS)
        if fd.kind == "directory":
            step.call(listing, fd)


@action("files", 6)
def open_file(step):
    flags = step.choice((os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_RDWR, os.O_RDWR)) | os.O_NONBLOCK | step.flags(os.O_CREAT, chance=0.8)
    flags |= step.flags(os.O_APPEND, os.O_TRUNC, os.O_EXCL, os.O_SYNC, os.O_NOATIME, os.O_PATH, chance=0.1)
    if fd := on_paths(step, os.open, path(step), flags, 0o644):
        step.add(fd)


@action("memfds", 4)
def memfd(step):
    fd = step.add(os.memfd_create("random", step.flags(os.MFD_ALLOW_SEALING, chance=0.7)))
    step.call(os.pwrite, fd, step.data((1, 5000, 20000)), 0)


@action("memfds")
def seal(step):
    step.call(fcntl.fcntl, step.pick("memfd"), fcntl.F_ADD_SEALS, step.choice((1, 2, 4, 16)))


@action("base", 2)
def seek(step):
    step.call(os.lseek, step.pick(*SEEKABLE), step.choice(OFFSETS), step.choice((os.SEEK_SET, os.SEEK_CUR, os.SEEK_END)))


@action("base", 2)
def write_at(step):
    step.call(os.pwrite, step.pick(*SEEKABLE), step.data(), step.choice(OFFSETS))


@action("base")
def truncate(step):
    step.call(os.ftruncate, step.pick(*SEEKABLE), step.choice(OFFSETS))


@action("large", 2)
def grow(step):
    """Shared memory of this size is copied before the freeze."""
    step.call(os.pwrite, step.pick(*SEEKABLE), step.data((1, 4096)), step.choice((5 << 20, (6 << 20) - 4096)))


@action("copies", 2)
def allocate(step):
    def fallocate(*args):
        return syscall(SYS_FALLOCATE, *args)

    step.call(
        fallocate, step.pick(*SEEKABLE), step.choice((0, KEEP_SIZE, PUNCH_HOLE, PUNCH_HOLE)), step.choice(OFFSETS), step.choice((1, 8192))
    )


@action("copies", 3)
def copy(step):
    source, target = step.pick(*SEEKABLE), step.pick(*SEEKABLE)
    if not os.path.sameopenfile(source, target):
        step.call(os.sendfile, target, source, None, step.choice((10, 5000)))


@action("times", 3)
def set_times(step):
    fd = step.pick(*SEEKABLE)
    step.call(os.utime, fd, (step.number, step.number))


@action("modes", 2)
def change_mode(step):
    step.call(os.fchmod, step.pick(*SEEKABLE), step.choice((0, 0o400, 0o200, 0o600, 0o755)))


@action("names", 3)
def unlink(step):
    on_paths(step, os.unlink, path(step))


@action("names", 2)
def rename(step):
    on_paths(step, os.rename, path(step), path(step))


@action("names", 2)
def link(step):
    on_paths(step, os.link, path(step), path(step))


@action("names")
def symlink(step):
    on_paths(step, os.symlink, step.choice(NAMES), path(step))


@action("names")
def exchange(step):
    def rename_exchange(old, new):
        return syscall(SYS_RENAMEAT2, AT_FDCWD, old.encode(), AT_FDCWD, new.encode(), RENAME_EXCHANGE)

    on_paths(step, rename_exchange, path(step), path(step))


@action("directories", 3)
def make_directory(step):
    on_paths(step, os.mkdir, path(step, DIRECTORIES))


@action("directories", 2)
def remove_directory(step):
    on_paths(step, os.rmdir, path(step, DIRECTORIES))


@action("directories", 2)
def rename_directory(step):
    on_paths(step, os.rename, path(step, DIRECTORIES), path(step, DIRECTORIES))


@action("directories")
def change_directory(step):
    on_paths(step, os.chdir, path(step, (*DIRECTORIES, ".")))


@action("directories")
def open_directory(step):
    if fd := on_paths(step, os.open, path(step, DIRECTORIES), step.choice((os.O_RDONLY, os.O_PATH))):
        step.add(fd)


@action("directories")
def enter(step):
    step.call(os.fchdir, step.pick("directory"))


@action("fifos", 3)
def named_pipe(step):
    name = path(step, ("p", "q"))
    on_paths(step, os.mkfifo, name)
    if fd := on_paths(step, os.open, name, step.choice((os.O_RDONLY, os.O_WRONLY, os.O_RDWR)) | os.O_NONBLOCK):
        step.add(fd)


@action("fifos")
def remove_named_pipe(step):
    on_paths(step, os.unlink, path(step, ("p", "q")))


@action("locks", 3)
def flock(step):
    step.call(fcntl.flock, step.pick(*SEEKABLE), step.choice((fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN)) | fcntl.LOCK_NB)


@action("locks", 4)
def lock_range(step):
    def set_lock(fd, command, kind, start, length):
        fcntl.fcntl(fd, command, struct.pack("hhqqi4x", kind, 0, start, length, 0))

    command = step.choice((fcntl.F_SETLK, fcntl.F_OFD_SETLK))
    step.call(set_lock, step.pick(*SEEKABLE), command, step.randrange(3), step.randrange(4), step.randrange(3))
