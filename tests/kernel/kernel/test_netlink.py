"""Netlink transactions of any size, and network namespaces that one thread enters."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from mig.kernel import netlink
from mig.network import nft


def test_a_transaction_may_exceed_the_default_buffer() -> None:
    keys = [n.to_bytes(40, "big") for n in range(20_000)]
    with netlink.entered():
        table = nft.Table("large")
    with contextlib.closing(table):
        table.make([table.table(), table.set("keys", 1, (40,), (0,)), *table.add("keys", keys)])
        table.make(table.remove("keys", keys))  # which fails for a key that is missing


def test_a_thread_enters_a_namespace_in_which_the_main_thread_is() -> None:
    """A keeper's main thread is in the cell's network for a moment while another thread sets up that network."""
    code = "import sys; print(flush=True); sys.stdin.read()"
    with subprocess.Popen(["unshare", "--net", sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None and other.stdout.readline() == b"\n"

        def where() -> str:
            return os.readlink("/proc/thread-self/ns/net")

        def visit() -> tuple[str, str]:
            with netlink.within(other.pid):
                inside = where()
            return inside, where()

        with ThreadPoolExecutor(1) as thread:
            ours = thread.submit(where).result()
            with netlink.within(other.pid):
                assert thread.submit(visit).result() == (where(), ours)
