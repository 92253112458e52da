"""Statements for a servant that watches a new ``directory`` for completed files."""

WATCHER = """
import ctypes, struct, tempfile
directory, libc = tempfile.mkdtemp(dir="/var/tmp"), ctypes.CDLL(None)
events = libc.inotify_init1(os.O_NONBLOCK)
assert libc.inotify_add_watch(events, directory.encode(), 8) > 0  # IN_CLOSE_WRITE
def completed():
    try:
        data = os.read(events, 4096)
    except BlockingIOError:
        return set()
    return {name.rstrip(b"\\0").decode() for (name,) in struct.iter_unpack("16x16s", data)}
"""
