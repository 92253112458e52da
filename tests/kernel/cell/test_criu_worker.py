"""What a guest must not inherit from the process that restores it."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import ctypes, os
libc = ctypes.CDLL(None)
name = ctypes.create_string_buffer(200)
libc.syscall(250, 6, ctypes.c_long(-3), name, 200)  # KEYCTL_DESCRIBE, of the session's keyring
found = libc.syscall(250, 10, ctypes.c_long(-3), b"user", b"mig-test", 0)  # KEYCTL_SEARCH
links = (ctypes.c_int * 10)()
libc.syscall(250, 11, ctypes.c_long(-3), links, 40)  # KEYCTL_READ
of_user = ctypes.create_string_buffer(200)
libc.syscall(250, 6, links[0], of_user, 200)
os.write(2, b"%d %s %s" % (found, name.value, of_user.value))
"""
ASKER = f"""
import ctypes, os
libc = ctypes.CDLL(None)
libc.syscall(250, 1, b"mig-test-session")  # KEYCTL_JOIN_SESSION_KEYRING
libc.syscall(248, b"user", b"mig-test", b"secret", 6, ctypes.c_long(-3))  # add_key
from mig.cell.namespaces.criu_worker import WorkerLauncher
launch = WorkerLauncher("/", 0, 0, 0, 1000)
launch.argv = [{sys.executable!r}, "-c", {PROGRAM!r}]
if os.fork() == 0:
    launch._exec([])
os.wait()
os.lseek(launch.stderr_fd, 0, 0)
print(os.read(launch.stderr_fd, 999).decode())
"""


def test_the_keys_of_this_node_s_root_are_not_the_guest_s() -> None:
    """omdiscd has those of the login or service in which it was started, and whoever holds a keyring may read it."""
    done = subprocess.run([sys.executable, "-c", ASKER], capture_output=True, text=True, check=True)
    found, keyring, of_user = done.stdout.split()
    assert found == "-1" and keyring.startswith("keyring;0;0;") and "mig-test" not in keyring, done
    assert of_user.endswith("_uid.1000"), "as after a login"
