"""Runs omdiscd's control socket in the test's own event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

import zmq
import zmq.asyncio
from omdiscd.requests.control import Call, Control

from mig import wire
from mig.errors import CannotMove
from tests.support.waiting import PATIENCE

Ask = Callable[..., Awaitable[list[dict[str, Any]]]]


async def echo(call: Call) -> dict[str, Any]:
    return {"uid": call.caller.uid, "pid": call.caller.pid, "said": call.request.get("say")}


async def refuse(call: Call) -> dict[str, Any]:
    raise CannotMove("no", reasons=["a", "b"], hint="c")


async def broken(call: Call) -> dict[str, Any]:
    raise RuntimeError("a bug")


async def misnamed(call: Call) -> dict[str, Any]:
    return {"more": ["10.0.0.1"]}


async def count(call: Call) -> dict[str, Any]:
    for i in range(3):
        await call.item(i=i)
    return {"done": True}


def with_control(tmp_path: Path, body: Callable[[Ask, Control], Coroutine[Any, Any, None]]) -> None:
    """Run ``body`` with a served socket and a function that asks it and returns all answers."""

    async def main() -> None:
        control = Control(tmp_path / "c.sock", {"echo": echo, "refuse": refuse, "broken": broken, "misnamed": misnamed, "count": count})
        control.start()
        task = asyncio.ensure_future(control.run())
        context = zmq.asyncio.Context()
        s = context.socket(zmq.DEALER)
        s.setsockopt(zmq.LINGER, 0)
        s.connect(f"ipc://{control.path}")

        async def ask(raw: bytes | None = None, **m: Any) -> list[dict[str, Any]]:
            await s.send(raw if raw is not None else wire.dumps({"v": 1, "id": 7, **m}))
            out: list[dict[str, Any]] = []
            while not out or out[-1].get("more"):
                out.append(wire.loads(await asyncio.wait_for(s.recv(), PATIENCE)))
            return out

        try:
            await body(ask, control)
        finally:
            s.close()
            context.term()
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            control.close()

    asyncio.run(main())
    assert not (tmp_path / "c.sock").exists()
