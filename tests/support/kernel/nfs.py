"""An NFS server and client inside user-mode Linux (:mod:`.uml`), set up through /proc, so that no daemon is needed."""

import os
import socket
import subprocess
from pathlib import Path

from mig.kernel import libc
from tests.support.kernel import uml

EXPORTED, MOUNTED = Path("/run/exported"), Path("/run/nfs")
"""The server's ext4, where a change looks like another client's, and the client's mount of it."""
_NEVER = 2**31 - 1
_FLAGS = 0x2414  # NFSEXP_FSID, NFSEXP_NOSUBTREECHECK, NFSEXP_ASYNC, NFSEXP_ROOTSQUASH


def start():
    """Load FUSE and NFS, export :data:`EXPORTED`, and mount it with NFSv4.2 over the loopback interface."""
    uml.load("fuse", "loop", "nfsd", "nfsv4")
    script = f"""
        ip link set lo up; mount -t tmpfs tmp /tmp; mkdir {EXPORTED} {MOUNTED}
        truncate -s 64M /run/disk; mkfs.ext4 -q /run/disk; mount -o loop /run/disk {EXPORTED}; chmod 777 {EXPORTED}
        mkdir {EXPORTED}/nested; mount -t tmpfs nested {EXPORTED}/nested; touch {EXPORTED}/nested/f
        mount -t nfsd nfsd /proc/fs/nfsd; echo -3 +4 > /proc/fs/nfsd/versions; echo /tmp > /proc/fs/nfsd/nfsv4recoverydir
    """
    subprocess.run(["sh", "-ec", script], check=True)
    with socket.create_server(("127.0.0.1", 2049)) as listener:
        Path("/proc/fs/nfsd/portlist").write_text(f"{listener.fileno()}\n")
    for file, line in [
        ("fs/nfsd/threads", "2"),
        ("fs/nfsd/v4_end_grace", "Y"),
        ("net/rpc/auth.unix.ip/channel", f"nfsd 127.0.0.1 {_NEVER} all"),
        ("net/rpc/nfsd.export/channel", f"all {EXPORTED} {_NEVER} {_FLAGS} 65534 65534 0"),
        ("net/rpc/nfsd.export/channel", f"all {EXPORTED}/nested {_NEVER} {_FLAGS} 65534 65534 1"),
        ("net/rpc/nfsd.fh/channel", f"all 1 \\x00000000 {_NEVER} {EXPORTED}"),
        ("net/rpc/nfsd.fh/channel", f"all 1 \\x01000000 {_NEVER} {EXPORTED}/nested"),
    ]:
        Path("/proc", file).write_text(line + "\n")
    libc.mount("127.0.0.1:/", str(MOUNTED), "nfs4", 0, "vers=4.2,addr=127.0.0.1,clientaddr=127.0.0.1,actimeo=1")
    os.chdir(MOUNTED)
