"""A firewall that lets datagrams through one way only."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

RULES = """
import ctypes, sys
nft = ctypes.CDLL("libnftables.so.1")
nft.nft_ctx_new.restype = ctypes.c_void_p
sys.exit(nft.nft_run_cmd_from_buffer(ctypes.c_void_p(nft.nft_ctx_new(0)), sys.argv[1].encode()))
"""
MUTE = "add table inet t; add chain inet t c { type filter hook output priority 0; }; add rule inet t c udp dport 7230 drop"


@pytest.mark.thorough
def test_who_hears_but_is_not_heard_is_told_so_and_named(own_lab: Any) -> None:
    lab = own_lab(nodes=3)
    criu = Path(sys.prefix) / "libexec" / "mig" / "criu"  # it brings the library, and the libc that that needs
    lab.run("n3", [str(criu / "ld.so"), "--library-path", str(criu / "lib"), "/usr/bin/python3", "-c", RULES, MUTE], check=True)

    def doctor(node: str) -> str:
        return str(lab.run(node, "mosctl doctor").stdout)

    lab.wait_for(lambda: "none of them hears this node (let UDP out to port 7230 in this node's firewall" in doctor("n3"), "n3 knows")
    assert "hears this node, but its packets do not arrive here (let UDP out in the firewall of n3" in doctor("n1")
