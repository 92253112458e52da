"""A virtual machine without a disk on a lab's switch, and the image that it boots."""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import shutil
import struct
import subprocess
import sys
from pathlib import Path

from omtools.moslab.lab import Lab
from omtools.moslab.network import BRIDGE

from tests.machines.image import CACHE
from tests.machines.machine import QEMU

MAC = "52:54:00:77:00:09"
_ROOT = Path(__file__).parents[2]
_UEFI = "/usr/share/ovmf/OVMF.fd"


def boot_image() -> Path:
    """The directory of the image that ``mosctl netboot build`` makes of this tree. It is cached until the source changes."""
    sources = sorted(f for d in ("mig", "daemon", "tools/omtools") for f in (_ROOT / d).rglob("*") if f.suffix in (".py", ".c", ".h"))
    state = CACHE / f"netboot-{hashlib.sha256(b''.join(f.read_bytes() for f in sources)).hexdigest()[:12]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / "netboot.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (state / "netboot/image").is_dir():
            for old in CACHE.glob("netboot-*"):
                shutil.rmtree(old)
            subprocess.run([f"{sys.prefix}/bin/mosctl", "netboot", "build"], env={**os.environ, "MIG_STATE": str(state)}, check=True)
    return state / "netboot/image"


class Diskless:
    """The machine. Its only device is a network card, whose cable is a tap in the namespace of the lab's switch."""

    def __init__(self, lab: Lab, directory: Path) -> None:
        self._console, self._capture = directory / "console", directory / "cable.pcap"
        self._in_switch = ["nsenter", f"--net={lab.switch}"]
        self._process: subprocess.Popen[bytes] | None = None
        for command in ("tuntap add cable mode tap", f"link set cable master {BRIDGE} up"):
            subprocess.run([*self._in_switch, "ip", *command.split()], check=True)

    def power_on(self, *, uefi: bool) -> None:
        """Start it with a BIOS and the card's boot ROM, or with UEFI and that firmware's own PXE client."""
        argv: list[str | Path] = [
            QEMU, "-nodefaults", "-display", "none", "-machine", "q35,graphics=off", "-accel", "tcg,thread=multi", "-cpu", "max,la57=off",
            "-m", "1280", "-serial", "stdio", "-device", "virtio-rng-pci", *(("-bios", _UEFI) if uefi else ()),
            "-netdev", "tap,id=cable,ifname=cable,script=no,downscript=no",
            "-device", f"virtio-net-pci,netdev=cable,mac={MAC},bootindex=0{',romfile=' * uefi}",
            "-object", f"filter-dump,id=capture,netdev=cable,file={self._capture}",
        ]  # fmt: skip
        with self._console.open("wb") as console:
            self._process = subprocess.Popen(
                [*self._in_switch, *argv], stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True
            )

    def power_off(self) -> None:
        """Cut the power."""
        if self._process:
            self._process.kill()
            self._process.wait()
        self._capture.unlink(missing_ok=True)

    @property
    def is_on(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def console(self) -> str:
        """What it has printed since it was switched on."""
        return self._console.read_text(errors="replace")

    def token(self) -> str:
        """The token of this boot, read from the capture of its cable."""
        tails: dict[tuple[bytes, int], bytes] = {}  # the end of each TCP segment, by ports and next sequence number
        with self._capture.open("rb") as capture:
            capture.seek(24)
            while header := capture.read(16):
                frame = capture.read(struct.unpack("=4I", header)[2])
                if frame[12:15] == b"\x08\x00\x45" and frame[23] == 6:
                    ports, sequence = struct.unpack_from("!4sI", frame, 34)
                    payload = frame[34 + (frame[46] >> 4) * 4 : 14 + int.from_bytes(frame[16:18])]
                    data = tails.get((ports, sequence), b"") + payload
                    if found := re.search(rb'"token": "([\w-]+)"', data):
                        return found[1].decode()
                    tails[ports, (sequence + len(payload)) % 2**32] = data[-100:]
        raise AssertionError("no token was sent")
