"""``python -m mig.cell.checkpoint_keeper --state N``: the keeper that restarts a guest from its checkpoint after its host is lost.

The home agent starts this keeper with the checkpoint's images, and it then behaves like that of a stored guest (:mod:`mig.cell.stored`).
Memory that is not in the images is sent by post-copy, so the guest does not wait for the network.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import shutil
import signal
import socket
from dataclasses import asdict
from pathlib import Path
from typing import Any

from mig import eventloop, logs, native, process_names, timeouts, wire
from mig.cell import agent_link
from mig.cell.agent_link import AgentLink
from mig.cell.held_files import add_ghosts
from mig.cell.stored import StoredKeeper, StoredSource
from mig.checkpoints.disk import State
from mig.checkpoints.full_images import MergedPages, merge_memory
from mig.criu import images
from mig.errors import MigError, MoveFailed
from mig.kernel import strictfs
from mig.memory.checkpoint_pages import Memory
from mig.memory.source.page_source import PageSource
from mig.messages import home
from mig.messages.migration import KeepersRequest, Prepared, SourcesPart
from mig.migration import workdir
from mig.migration.machine import Outcome
from mig.migration.peer import Destination
from mig.model import MoveResult, NodeInfo
from mig.trust import relay_control

log = logging.getLogger(__name__)


class CheckpointKeeper(StoredKeeper):
    """A keeper that holds a checkpoint until it is moved to a new host.

    ``img`` is the checkpoint's image directory, which is not modified. ``old`` maps files that have since been replaced to copies of
    their old contents.
    """

    def __init__(self, conn: socket.socket, request: KeepersRequest, node: NodeInfo, img: Path, state: State, old: dict[str, str]) -> None:
        super().__init__(conn, request, node)
        self._from, self._state, self._old = img, state, old
        self.memory = img.parent / "memory"
        """Path of the checkpoint's memory that is not in the images. The path may not exist."""
        self.lacking: list[Any] | None = None
        """The memory missing from the images, by process, if it can be sent by post-copy. Otherwise None."""
        self._pages: dict[str, MergedPages] | None = None

    async def _receive_guest(self) -> None:
        self._begin()
        try:
            self._work = workdir.make_on_disk(self.mid, 0)
        except MoveFailed:  # the disk is nearly full, and what is copied is small
            self._work = workdir.make(self.mid, "destination", 0)
        self._agent = AgentLink(await agent_link.connect(self.home, self.request, kind="keeper"))
        for f in self._from.iterdir():
            # page images are large and never modified, so they are linked; the others get patched
            (_link if f.name.startswith("pages-") else shutil.copyfile)(f, Path(self.img) / f.name)
        await asyncio.to_thread(add_ghosts, Path(self.img), self._old, self.facts)
        images.forget_modes(self.img)
        can_follow = await asyncio.to_thread(_allows_post_copy, self.img)
        if can_follow and self._state.lacking:
            self.lacking = self._state.lacking
        else:
            self.pages()
        if reasons := await self.agent.refused(self.img, stores=True):
            raise MigError("its user may not open all that it had open", reasons=reasons, hint="give the permissions back")
        self.rest, self.settings, self.uses = self._state.rest, self._state.settings, self._state.uses
        self.sockets = self._state.sockets
        self.journal.forget()  # no source will ask

    def pages(self) -> dict[str, MergedPages]:
        """Give up post-copy: make the images list all memory, and return the pages that each page image is to contain."""
        if self._pages is None:
            self._pages = merge_memory(Path(self.img), Memory.load(self.memory)) if strictfs.exists(self.memory) else {}
            self.lacking = None
        return self._pages

    def _source(self, dest: Destination, request: dict[str, Any]) -> StoredSource:
        return RestartSource(self, dest, request)


class RestartSource(StoredSource):
    """The steps of moving a checkpoint to a new host: by post-copy if the destination has a pager, otherwise with all memory in the
    images.
    """

    def __init__(self, recovered: CheckpointKeeper, dest: Destination, request: dict[str, Any]) -> None:
        super().__init__(recovered, dest, request)
        self._recovered = recovered
        self._pages: PageSource | None = None

    async def _ask(self) -> Prepared:
        node = self._recovered.node
        if self._recovered.lacking is None:
            return await super()._ask()
        self._pages = PageSource(node.addr, node.id)
        memory = self._pages.told(node.name, "post-copy")
        await self.dest.ask_for_cell(self.request | SourcesPart(facts=self.stored.facts, memory_source=asdict(memory)).to_map())
        if (answer := await self.dest.prepared()).no_pager:
            self._close()
        return answer

    async def _ship(self, **head: Any) -> int:
        r = self._recovered
        if self._pages is None or r.lacking is None:
            return await self.dest.ship(r.img, r.pages(), **head)
        await self._pages.from_disk(str(r.memory), r.lacking)
        return await self.dest.ship(r.img, lacking=r.lacking, **head)

    def moved(self) -> MoveResult:
        """Return the statistics of the completed move, with mode ``post-copy`` if that was used."""
        moved = super().moved()
        if self._pages is not None:
            moved["mode"] = "post-copy"
        return moved

    async def settled(self, outcome: Outcome) -> None:
        """Conclude the move, and stop the page server if the guest did not arrive."""
        if outcome is not Outcome.ARRIVED:
            self._close()
        await super().settled(outcome)

    async def serve(self) -> None:
        """Serve pages until the new host has all memory. If that fails, the new keeper kills the guest and it is restarted again."""
        if self._pages is None:
            return
        self.stored.row.state = "holding"
        try:
            await self.stored.tell_agent(home.Memory(bytes=self.bytes + (await self._pages.all()).bytes))
        except MigError as e:
            log.error("%s", e.message)
        finally:
            self._close()

    def _close(self) -> None:
        if self._pages is not None:
            self._pages.close()
            self._pages = None


def _allows_post_copy(img: str) -> bool:
    """Return whether the guest in these images can be restored by post-copy. See :func:`mig.memory.modes.choose`."""
    return not native.problem() and not images.has_memory_file(img) and all(lock.flag & images.FL_FLOCK for lock in images.locks(img))


def _link(file: Path, name: Path) -> None:
    try:
        os.link(file, name)
    except OSError:  # checkpoints have a disk of their own
        os.symlink(file, name)


def main() -> int:
    """Run the keeper until its guest has moved to a host or is killed."""
    p = argparse.ArgumentParser(prog="mig-recovered", description="keeper of a restarted guest (started by its home agent)")
    p.add_argument("--state", type=int, required=True, help="descriptor with the request and the checkpoint's state")
    p.add_argument("--conn", type=int, help="descriptor for reporting a failure; older agents pass none")
    a = p.parse_args()
    with os.fdopen(a.state, "rb") as f:
        f.seek(0)
        m = wire.loads(f.read())
    request = KeepersRequest.from_map(m["request"])
    logs.to_stderr(who=f"keeper {request.facts.pid}")
    logs.about(request.mid)
    timeouts.adopt_peer_factor(request.patience)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    relay_control.start()
    conn = socket.socket(socket.AF_UNIX) if a.conn is None else socket.socket(fileno=a.conn)
    node = NodeInfo.from_map(json.loads(os.environ["MIG_NODE"]))
    old = {os.fsdecode(path): str(copy) for path, copy in m.get("old", ())}
    eventloop.run(CheckpointKeeper(conn, request, node, Path(m["images"]), State.from_map(m["state"]), old).serve())
    return 0


if __name__ == "__main__":
    process_names.run_main(main)
