"""Files."""

import ctypes
import os
import stat

from .common import Stops, child, directory, moves, refused, same, syscall


def _new(content: bytes = b"", flags: int = 0) -> tuple[str, int]:
    path = f"{directory()}/file"
    fd = os.open(path, os.O_RDWR | os.O_CREAT | flags)
    os.write(fd, content)
    return path, fd


@moves("file opened for appending that others write too (O_APPEND)")
def append() -> Stops:
    path, fd = _new(flags=os.O_APPEND)
    expected = b""
    while True:
        yield
        with open(path, "ab") as other:
            other.write(b"other ")
        os.write(fd, b"mine ")
        expected += b"other mine "
        with open(path, "rb") as f:
            same(f.read(), expected)


@moves("position in a file")
def position() -> Stops:
    path, fd = _new(bytes(range(200)))
    os.lseek(fd, 10, 0)
    at = 10
    while True:
        yield
        same(os.read(fd, 3), bytes(range(at, at + 3)))
        at += 3
        same(os.stat(path).st_size, 200)


@moves("O_PATH descriptor of a file or directory")
def path_only() -> Stops:
    path = _new(b"content")[0]
    os.symlink("file", os.path.dirname(path) + "/link")
    f, d, link = (os.open(p, os.O_PATH | os.O_NOFOLLOW) for p in (path, os.path.dirname(path), os.path.dirname(path) + "/link"))
    while True:
        yield
        same(os.fstat(f).st_size, 7)
        same(os.readlink("", dir_fd=link), "file")
        with open(os.open("file", os.O_RDONLY, dir_fd=d), "rb") as again:
            same(again.read(), b"content")


@moves("directory that is being read (getdents(2))")
def reading_directory() -> Stops:
    where = directory()
    names = {f"name-{i}" for i in range(500)}
    for n in names:
        os.close(os.open(f"{where}/{n}", os.O_CREAT))
    fd = os.open(where, os.O_RDONLY)
    buffer = ctypes.create_string_buffer(2048)

    def more() -> list[str]:
        """The next names; none at the end."""
        out, at, n = [], 0, syscall(217, fd, buffer, 2048)
        while at < n:
            length = int.from_bytes(buffer.raw[at + 16 : at + 18], "little")
            out.append(buffer.raw[at + 19 : at + length].split(b"\0")[0].decode())
            at += length
        return out

    while True:
        os.lseek(fd, 0, 0)
        seen = more()
        yield
        while got := more():
            seen += got
        same(sorted(seen), sorted({*names, ".", ".."}))


@moves("deleted files that are still open")
def deleted() -> Stops:
    fds = []
    for i in range(12):
        path, fd = _new(b"%d" % i)
        os.unlink(path)
        fds.append(fd)
    while True:
        yield
        same([os.pread(fd, 9, 0) for fd in fds], [b"%d" % i for i in range(12)])
        same(os.fstat(fds[0]).st_nlink, 0)


@moves("deleted file in /tmp, where everybody may write")
def deleted_in_tmp() -> Stops:
    path = f"/tmp/object-{os.getpid()}"
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.write(fd, b"content")
    os.unlink(path)
    while True:
        yield
        same(os.pread(fd, 9, 0), b"content")
        same(stat.S_IMODE(os.fstat(fd).st_mode), 0o600)


@moves("temporary file that never had a name (O_TMPFILE)")
def tmpfile() -> Stops:
    fd = os.open(directory(), os.O_TMPFILE | os.O_RDWR, 0o600)
    os.write(fd, b"content")
    while True:
        yield
        same(os.pread(fd, 9, 0), b"content")


@moves("renamed file, and one that another file replaced")
def renamed() -> Stops:
    path, fd = _new(b"old")
    os.rename(path, path + ".renamed")
    other, replaced = _new(b"old")
    while True:
        with open(other + ".new", "wb") as f:
            f.write(b"new")
        os.rename(other + ".new", other)
        yield
        os.pwrite(fd, b"OLD", 0)
        with open(path + ".renamed", "rb") as f:
            same(f.read(), b"OLD")
        same(os.pread(replaced, 9, 0), b"old")
        with open(other, "rb") as f:
            same(f.read(), b"new")


@moves("file that lost one of its hard links")
def hard_link() -> Stops:
    path, fd = _new(b"content")
    os.link(path, path + ".second")
    os.unlink(path)
    while True:
        yield
        os.pwrite(fd, b"CONTENT", 0)
        with open(path + ".second", "rb") as f:
            same(f.read(), b"CONTENT")
        same(os.fstat(fd).st_nlink, 1)


@moves("sparse file with data behind a hole")
def sparse() -> Stops:
    path, fd = _new(b"begin")
    os.pwrite(fd, b"end", 10 << 30)
    while True:
        yield
        same((os.fstat(fd).st_size, os.pread(fd, 9, 10 << 30), os.pread(fd, 2, 5 << 30)), ((10 << 30) + 3, b"end", b"\0\0"))
        same(os.stat(path).st_blocks < 1000, True)


@moves("deleted sparse file")
def deleted_sparse() -> Stops:
    path, fd = _new(b"begin")
    os.pwrite(fd, b"end", 1 << 30)
    os.unlink(path)
    while True:
        yield
        same((os.fstat(fd).st_size, os.pread(fd, 9, 1 << 30)), ((1 << 30) + 3, b"end"))


@moves("file whose permissions were removed after it was opened")
def no_permission() -> Stops:
    path, fd = _new(b"content")
    os.chmod(path, 0)
    while True:
        yield
        same(os.pread(fd, 9, 0), b"content")


@moves("working directory, and one that has been deleted")
def working_directory() -> Stops:
    os.chdir(directory())
    here = os.getcwd()

    def gone() -> None:
        where = directory()
        os.chdir(where)
        os.rmdir(where)

    pid = child(gone)
    while not os.readlink(f"/proc/{pid}/cwd").endswith(" (deleted)"):
        pass
    while True:
        yield
        same(os.getcwd(), here)
        same(os.readlink(f"/proc/{pid}/cwd").endswith(" (deleted)"), True)


@moves("deleted directories whose name has been taken again, or whose parent is gone too")
def deleted_directories() -> Stops:
    top = directory()
    os.mkdir(f"{top}/build"), os.makedirs(f"{top}/gone/below")
    old = [os.open(f"{top}/{name}", os.O_RDONLY) for name in ("build", "gone/below")]
    for name in ("build", "gone/below", "gone"):
        os.rmdir(f"{top}/{name}")
    os.mkdir(f"{top}/build")
    while True:
        yield
        same((os.listdir(top), [os.fstat(fd).st_nlink for fd in old]), (["build"], [0, 0]))


@refused("working directory in /proc of a process that has exited", "working-directory")
def directory_of_ended() -> Stops:
    pid = child(lambda: None)
    os.chdir(f"/proc/{pid}")
    os.kill(pid, 9)
    os.waitpid(pid, 0)
    while True:
        yield


@refused("deleted set-group-ID file", "set-id")
def deleted_set_id() -> Stops:
    path, fd = _new(b"content")
    os.fchmod(fd, 0o2755)
    os.unlink(path)
    while True:
        yield
        same(os.pread(fd, 9, 0), b"content")


@refused("deleted symbolic link (O_PATH)", "deleted-special")
def deleted_link() -> Stops:
    os.symlink("x", path := f"{directory()}/link")
    fd = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    os.unlink(path)
    while True:
        yield
        same(os.readlink("", dir_fd=fd), "x")


@moves("its own root directory (chroot(2))", root=True)
def chroot() -> Stops:
    where = directory()
    os.mkdir(f"{where}/inside")
    os.chroot(where)
    os.chdir("/")
    while True:
        yield
        same(os.listdir("/"), ["inside"])


@moves("umask")
def umask() -> Stops:
    os.umask(0o137)
    while True:
        yield
        same(os.umask(0o137), 0o137)


@moves("its own named pipe with unread data")
def fifo() -> Stops:
    path = f"{directory()}/fifo"
    os.mkfifo(path)
    fd = os.open(path, os.O_RDWR | os.O_NONBLOCK)
    while True:
        os.write(fd, b"unread")
        yield
        same(os.read(fd, 99), b"unread")


@moves("deleted named pipe with unread data, as shell scripts use it for a semaphore")
def deleted_fifo() -> Stops:
    os.mkfifo(name := f"{directory()}/tokens")
    both, reader = os.open(name, os.O_RDWR), os.open(name, os.O_RDONLY | os.O_NONBLOCK)
    os.unlink(name)
    while True:
        os.write(both, b"tokens")
        yield
        same(os.read(reader, 99), b"tokens")


@moves("named pipe whose data waits for its next reader")
def fifo_without_reader() -> Stops:
    os.mkfifo(name := f"{directory()}/queue")
    reader, writer = os.open(name, os.O_RDONLY | os.O_NONBLOCK), os.open(name, os.O_WRONLY)
    while True:
        os.write(writer, b"first second")
        same(os.read(reader, 6), b"first ")
        os.close(reader)
        yield
        reader = os.open(f"/proc/self/fd/{writer}", os.O_RDONLY | os.O_NONBLOCK)
        same(os.read(reader, 99), b"second")


@moves("deleted named pipe in /dev/shm that has no writer")
def deleted_fifo_in_shm() -> Stops:
    os.mkfifo(name := f"/dev/shm/pipe-{os.getpid()}")
    reader = os.open(name, os.O_RDONLY | os.O_NONBLOCK)
    os.unlink(name)
    while True:
        yield
        same(os.read(reader, 9), b"")


@moves("named file in shared memory (/dev/shm)")
def shared_memory_file() -> Stops:
    path = f"/dev/shm/object-{os.getpid()}"
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    while True:
        yield
        same(os.path.exists(path), True)
        same(os.fstat(fd).st_size, 0)
