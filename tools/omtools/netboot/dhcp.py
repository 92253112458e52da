"""Proxy DHCP and TFTP: the command line of dnsmasq, and the recognition of PXE broadcasts. No I/O.

A proxy assigns no addresses. It only tells firmware that asks for a network boot what to load.
"""

from __future__ import annotations

from pathlib import Path

from omtools.netboot import image
from omtools.netboot.card import Card

SERVER_PORT, CLIENT_PORT = 67, 68
PORTS = (SERVER_PORT, 69, 4011)
"""The UDP ports of dnsmasq: DHCP, TFTP and PXE."""
SCRIPT = "openmosix.ipxe"
_HEADER, _COOKIE = b"\x01\x01\x06", b"\x63\x82\x53\x63"
"""The first bytes of a request from Ethernet, and those before the options (RFC 2131)."""
_PAD, _VENDOR_CLASS, _END = 0, 60, 255


def dnsmasq_options(card: Card, tftp: Path) -> list[str]:
    """Return the options for a dnsmasq that sends firmware to iPXE, and iPXE to :data:`SCRIPT`, both in the directory ``tftp``."""
    loaders = {"x86PC": image.BIOS_LOADER, "X86-64_EFI": image.UEFI_LOADER, "BC_EFI": image.UEFI_LOADER}
    return [
        "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--leasefile-ro", "--log-facility=-", "--quiet-dhcp", "--port=0",
        f"--interface={card.name}", "--except-interface=lo", "--bind-interfaces",
        f"--dhcp-range={card.network.network_address},proxy,{card.network.netmask}", "--dhcp-userclass=set:ipxe,iPXE",
        "--enable-tftp", f"--tftp-root={tftp}", "--tftp-max=256",
        *(f"--pxe-service=tag:!ipxe,{firmware},openMosix,{loader}" for firmware, loader in loaders.items()),
        *(f"--pxe-service=tag:ipxe,{firmware},openMosix,{SCRIPT}" for firmware in loaders),
    ]  # fmt: skip


def pxe_client(packet: bytes, source: tuple[str, int]) -> str:
    """Return the MAC address in a DHCP broadcast of firmware that has no address yet, or "" for any other packet."""
    if source != ("0.0.0.0", CLIENT_PORT) or not packet.startswith(_HEADER) or packet[236:240] != _COOKIE:
        return ""
    at = 240
    while at + 1 < len(packet) and packet[at] != _END:
        if packet[at] == _VENDOR_CLASS and packet[at + 2 : at + 2 + packet[at + 1]].startswith(b"PXEClient"):
            return packet[28:34].hex(":")
        at += 1 if packet[at] == _PAD else 2 + packet[at + 1]
    return ""
