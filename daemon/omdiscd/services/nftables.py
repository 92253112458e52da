"""Runs nft commands over one long-lived netlink socket, which owns the tables that they create.

libnftables exits on some errors, so it runs in a helper process: this module as a script. The helper reads one JSON string per line, and
answers ``[succeeded, text]``. It exits when omdiscd does, and the kernel then removes the tables.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import json
import sys
from collections.abc import AsyncIterator
from typing import Any

from mig.errors import MigError

_OUTPUT_JSON = 1 << 4
_MAX_ANSWER = 1 << 28


class Nftables:
    """A connection to the helper. Its methods raise :class:`MigError`."""

    def __init__(self, helper: asyncio.subprocess.Process) -> None:
        self._helper, self._lock = helper, asyncio.Lock()
        self.pid = helper.pid

    @property
    def is_running(self) -> bool:
        """Whether the helper, and so the tables, still exist."""
        return self._helper.returncode is None

    async def run(self, commands: str) -> str:
        """Run ``commands`` as one transaction, and return their output."""
        return await asyncio.shield(self._exchange(commands))  # a cancelled caller must not leave its answer to the next one

    async def _exchange(self, commands: str) -> str:
        assert self._helper.stdin is not None and self._helper.stdout is not None
        async with self._lock:
            self._helper.stdin.write(json.dumps(commands).encode() + b"\n")
            line = await self._helper.stdout.readline()
        succeeded, text = json.loads(line) if line else (False, "its helper has exited")
        if not succeeded:
            raise MigError(f"nftables failed: {text.partition(chr(10))[0]}", hint="it needs nftables 1.0 or newer: apt install nftables")
        return str(text)

    async def elements(self, name: str) -> list[Any]:
        """Return the elements, as tuples, of the set of concatenations whose family, table and name are ``name``."""
        listed = json.loads(await self.run(f"list set {name}"))["nftables"][-1]["set"].get("elem", [])
        return [tuple(e["elem"]["val"]["concat"] if "elem" in e else e["concat"]) for e in listed]


@contextlib.asynccontextmanager
async def connect() -> AsyncIterator[Nftables]:
    """Start the helper, and kill it at the end of the context."""
    pipe = asyncio.subprocess.PIPE
    helper = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, stdin=pipe, stdout=pipe, cwd="/", limit=_MAX_ANSWER, start_new_session=True
    )
    try:
        yield Nftables(helper)
    finally:
        with contextlib.suppress(ProcessLookupError):
            helper.kill()
        await helper.communicate()


def _serve() -> None:
    try:
        lib = ctypes.CDLL("libnftables.so.1")
    except OSError:
        sys.stdin.readline()
        print(json.dumps([False, "libnftables is not installed"]))
        return
    lib.nft_ctx_new.restype = ctypes.c_void_p
    lib.nft_ctx_get_output_buffer.restype = lib.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    context = ctypes.c_void_p(lib.nft_ctx_new(0))
    lib.nft_ctx_buffer_output(context)
    lib.nft_ctx_buffer_error(context)
    for line in sys.stdin:
        commands = json.loads(line)
        lib.nft_ctx_output_set_flags(context, _OUTPUT_JSON if commands.startswith("list ") else 0)
        succeeded = lib.nft_run_cmd_from_buffer(context, commands.encode()) == 0
        output, error = lib.nft_ctx_get_output_buffer(context), lib.nft_ctx_get_error_buffer(context)  # reading resets them
        print(json.dumps([succeeded, (output if succeeded else error).decode(errors="replace")]), flush=True)


if __name__ == "__main__":
    _serve()
