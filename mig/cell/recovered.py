"""``python -m mig.cell.recovered --state N``: the keeper of a guest whose host is lost, and which is a checkpoint now.

It is a stored guest (:mod:`mig.cell.stored`) that nobody has sent: the home agent starts it, with the images of the checkpoint.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import signal
import socket
from pathlib import Path

from mig import logs, patience, wire
from mig.cell import agent_link
from mig.cell.agent_link import AgentLink
from mig.cell.stored import Stored
from mig.checkpoints.disk import State
from mig.checkpoints.memory import Memory
from mig.checkpoints.whole import put_together
from mig.errors import MigError, MoveFailed
from mig.messages.moving import KeepersRequest
from mig.migration import workdir
from mig.model import NodeInfo
from mig.trust import links


class Recovered(Stored):
    """``images``: a directory that stays as it is."""

    def __init__(self, conn: socket.socket, request: KeepersRequest, node: NodeInfo, images: Path, state: State) -> None:
        super().__init__(conn, request, node)
        self._from, self._state = images, state

    async def _take_in(self) -> None:
        self._begin()
        try:
            self._work = workdir.make_on_disk(self.mid, 0)
        except MoveFailed:  # the disk is nearly full, and what is copied is small
            self._work = workdir.make(self.mid, "destination", 0)
        self._agent = AgentLink(await agent_link.connect(self.home, self.request, kind="keeper"))
        for f in self._from.iterdir():
            # memory is never written to, and may be large; the other images are changed on the way
            (_link if f.name.startswith("pages-") else shutil.copyfile)(f, Path(self.img) / f.name)
        if (memory := self._from.parent / "memory").exists():
            self.pages |= put_together(Path(self.img), Memory.load(memory))
        if reasons := await self.agent.refused(self.img):
            raise MigError("its user may not open all that it had open", reasons=reasons, hint="give the permissions back")
        self.rest, self.settings, self.uses = self._state.rest, self._state.settings, self._state.uses
        self.journal.forget()  # no source will ask


def _link(file: Path, name: Path) -> None:
    try:
        os.link(file, name)
    except OSError:  # checkpoints have a disk of their own
        os.symlink(file, name)


def main() -> int:
    """Run one keeper until its guest has moved on, or ends."""
    p = argparse.ArgumentParser(prog="mig-recovered", description="keeper of a guest that is started again (started by its home agent)")
    p.add_argument("--state", type=int, required=True, help="descriptor with the request and the checkpoint's state")
    p.add_argument("--conn", type=int, help="descriptor on which it says why it fails; an agent of an older version gives none")
    a = p.parse_args()
    with os.fdopen(a.state, "rb") as f:
        f.seek(0)
        m = wire.loads(f.read())
    request = KeepersRequest.from_map(m["request"])
    logs.to_stderr(who=f"keeper {request.facts.pid}")
    logs.about(request.mid)
    patience.meet(request.patience)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    links.start()
    conn = socket.socket(socket.AF_UNIX) if a.conn is None else socket.socket(fileno=a.conn)
    node = NodeInfo.from_map(json.loads(os.environ["MIG_NODE"]))
    asyncio.run(Recovered(conn, request, node, Path(m["images"]), State.from_map(m["state"])).serve())
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
