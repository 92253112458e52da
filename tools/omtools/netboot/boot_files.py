"""Generates what a booting machine loads besides the image: iPXE scripts, and the archive with its own files. No I/O."""

from __future__ import annotations

import json
import stat
from collections.abc import Mapping
from pathlib import PurePosixPath

from omtools.netboot import access, image, node

_KERNEL_ARGUMENTS = "boot=live panic=30"
"""With ``panic``, a failure in the initramfs reboots the machine instead of opening a root shell on its console."""
_NETWORK = "[Match]\nMACAddress={mac}\n[Network]\nDHCP=ipv4\n[DHCPv4]\nClientIdentifier=mac\nUseHostname=no\n"
"""The client identifier is the firmware's, so that the machine keeps one lease and one address."""


def entry_script(server: str) -> str:
    """Return the script that iPXE loads first. It asks ``server`` (ADDR:PORT) every five seconds until it gets a final answer."""
    return f"""\
#!ipxe
:ask
imgfree
chain http://{server}/boot ||
isset ${{rejected}} && exit 1 ||
prompt --timeout 5000 Press any key to boot from the next device instead && exit 1 ||
dhcp ${{netX/ifname}} ||
goto ask
"""


def boot_script(state: access.State, mac: str, server: str, arguments: str) -> str:
    """Return the answer to a machine in ``state``. If it ends without booting, the entry script continues."""
    if state == "waiting":
        return f"#!ipxe\necho This machine waits to be accepted into the pool: mosctl netboot accept {mac}\n"
    if state == "rejected":
        return "#!ipxe\necho This machine is not for the pool\nset rejected 1\n"
    root = f"fetch=http://{server}/{image.ROOT} BOOTIF=01-{mac.replace(':', '-')}"
    kernel = f"kernel http://{server}/{image.KERNEL} initrd={image.INITRD} {_KERNEL_ARGUMENTS} {root} {arguments}"
    # The initramfs is first, because it must be requested soon after the PXE broadcast.
    return f"#!ipxe\ninitrd http://{server}/{image.INITRD}\n{kernel}\nboot\n"


def overlay(mac: str, server: str, address: str, token: str, config: str) -> bytes:
    """Return the archive that is appended to the initramfs for one boot: the machine's name, network, configuration and invitation.

    ``server`` is the boot server's ADDR:PORT, and ``address`` that of its omdiscd.
    """
    files = {
        "/etc/hostname": (0o644, f"{access.node_name(mac)}\n"),
        "/etc/systemd/network/boot.network": (0o644, _NETWORK.format(mac=mac)),
        "/etc/mig/omdiscd.toml": (0o644, config),
        str(node.INVITATION): (0o600, json.dumps({"server": server, "address": address, "token": token})),
    }
    return _cpio({PurePosixPath(image.OVERLAY + name): file for name, file in files.items()})


def _cpio(files: Mapping[PurePosixPath, tuple[int, str]]) -> bytes:
    """Return an archive in the kernel's "newc" format with ``files`` (mode and text) and their directories, all owned by root."""
    directories = sorted({parent for path in files for parent in path.parents[:-1]})
    entries = [(str(path), stat.S_IFDIR | 0o755, b"") for path in directories]
    entries += [(str(path), stat.S_IFREG | mode, text.encode()) for path, (mode, text) in files.items()]
    archive = b""
    for inode, (name, mode, data) in enumerate([*entries, ("TRAILER!!!", 0, b"")], 1):
        # inode, mode, uid, gid, links, mtime, size, two device numbers of two fields each, size of the name, checksum
        header = "070701" + "".join(f"{n:08x}" for n in (inode, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(name) + 1, 0))
        for part in (f"{header}{name}\0".encode(), data):
            archive += part + padding(len(part))
    return archive


def padding(size: int) -> bytes:
    """Return the zeros that must follow ``size`` bytes in an initramfs, whose parts are aligned to four bytes."""
    return bytes(-size % 4)
