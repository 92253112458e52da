"""A guest of a home with autofs.  :func:`main` runs inside user-mode Linux, which has that."""

import json
import subprocess
from pathlib import Path

from tests.support.kernel import uml
from tests.support.kernel.relayed_host import RelayedGuest

_AUTOMOUNTER = """
    import select
    os.setsid()
    maps, READY, FAIL = {}, 0x9360, 0x9361
    for kind in ("indirect", "direct"):
        os.mkdir(kind); r, w = os.pipe()
        libc.mount("map", f"{D}/{kind}", "autofs", 0, f"fd={w},pgrp={os.getpid()},minproto=5,maxproto=5,{kind}")
        maps[r] = kind, os.open(kind, os.O_RDONLY)
    os.mkdir("indirect/browsed"); os.mkdir("export"); os.mknod("export/f")
    say("ready")
    while r := select.select([0, *maps], [], [])[0][0]:
        (token, name), (kind, control) = struct.unpack_from("=8xI32x256s", os.read(r, 512)), maps[r]
        point = kind if kind == "direct" else f"{kind}/" + name.partition(b"\\0")[0].decode()
        if is_known := point != "indirect/unknown":
            os.makedirs(point, exist_ok=True); libc.mount("export", point, None, libc.MS_BIND)
        fcntl.ioctl(control, READY if is_known else FAIL, token)
"""
"""A direct map, as of a systemd automount unit, and an indirect one of which one name is shown before it is mounted."""
_LASTING_ENTRIES = """
from mig.homefs import node
node.CacheTimeouts.of_entry = lambda self, node: 3600
"""


def main():
    """Print what the guest finds, and how many mounts its listing of the maps has caused, as a line of JSON."""
    uml.load("fuse", "autofs4")
    subprocess.run(["sh", "-ec", "ip link set lo up; mount -t tmpfs tmp /tmp"], check=True)
    with RelayedGuest.served(Path("/run"), _LASTING_ENTRIES) as guest:
        automounter = guest.home.start(_AUTOMOUNTER)
        assert automounter.line() == "ready", automounter.communicate()
        guest.do("os.listdir(), os.listdir('indirect')")
        found = {"mounts": Path(f"/proc/{guest.home.pid}/mountinfo").read_text().count("/export ")}
        found |= {point: guest.ask(f"os.listdir({point!r})") for point in ("direct", "indirect/browsed", "indirect/hidden")}
        found["unknown"] = guest.ask("read('indirect/unknown/f')")
        automounter.end()
    print(json.dumps(found))
