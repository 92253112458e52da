"""The guest and a program at home use memory of the same file: the guest comes home, where they share it.

The file server finds out when that may be so (:mod:`mig.homefs.coherence.mappings`); the keeper knows what the guest has mapped, and has
it stand still
(:mod:`mig.cell.resources.mmap_conflict`).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
import time
from collections.abc import Awaitable, Callable

from mig import timeouts, wire
from mig.agent.move.order import MoveOrder
from mig.agent.resources.fileserver_link import FileServerLink
from mig.control_socket import Reply
from mig.errors import MigError
from mig.homefs.callers import COMES_HOME
from mig.homefs.guest import Key
from mig.kernel import procfs
from mig.messages import fileserver_queries
from mig.messages.file_server import Gone, LetGo
from mig.messages.home import Answer, Caller, Dying, Mapped, Offer, StandStill
from mig.messages.message import Message, read
from mig.messages.orders import Move, Moved
from mig.model import NodeInfo
from mig.tasks import Tasks

log = logging.getLogger(__name__)

STAY_S = 600.0
"""Seconds for which no balancer sends the guest away again: what two programs share once they share again."""
AGAIN_S = 5.0
"""Seconds until it is looked again for a file that nobody here had."""
WAITS_S = 1.0, 60.0
"""Seconds that the guest stands still after it could not come home: at first, and at the most."""
SAVED_WAIT_S = 8.0
"""A job with checkpoints can share memory only where none are taken of it.  It first waits for the other to let go, 1 + 2 + 4 s."""


def lacking(path: str) -> str:
    """What people are told of a guest that waits for a file, at the node that was its guard."""
    return f"it needs {path}, which had not come from its home; it goes on when the same file is there, with its time (cp -p)"


class ConflictResolver:
    """Answers the file server's questions about a guest whose home is ``node``.

    ``tell`` says something to the keeper of its present cell, ``obey`` moves it, ``moving``: whether that is being done, by ``order``.
    """

    def __init__(
        self,
        node: NodeInfo,
        tell: Callable[[Message], None],
        obey: Callable[[Move, Reply], Awaitable[None]],
        moving: Callable[[], bool],
        order: Callable[[], MoveOrder | None],
    ) -> None:
        self._node, self._tell, self._obey, self._moving, self._order = node, tell, obey, moving, order
        self._able = False  # the guest is away, with a keeper that knows our questions
        self._offers = False  # and one that has sockets in the place of home's
        self._numbers = itertools.count(1)
        self._asked: dict[int, asyncio.Future[bool]] = {}
        self._comes = False  # from when it has been told to stand still, until it is home
        self._touched: dict[Key, str] = {}  # meanwhile: the shared files of which it was given pages
        self._wait = WAITS_S[0]
        self._tasks = Tasks()
        self.lacks: Callable[[str], None] = lambda path: log.warning("the guest waits for %s", path)
        """Called with the path of a file that the guest needs, and nobody here has; see :mod:`mig.guard.files.partial`."""
        self._lacking = set[str]()
        self.waits_for = ""
        """Why the guest stands still now for such a file, and what to do."""
        self._last_lack: fileserver_queries.Lacks | None = None
        self._waited_at = 0.0
        self.is_saved: Callable[[], bool] = lambda: False
        """Whether checkpoints are taken of the guest."""
        self.needs_home = False
        """While it is being brought home, to use home's files directly."""
        self.unwritten = ""
        """See :class:`mig.messages.fileserver_queries.Unwritten`."""
        self.on_unwritten: Callable[[str], None] = log.error

    def arrived(self, able: bool, offers: bool) -> None:
        """The guest is in another cell, whose keeper is ``able`` to answer us and ``offers`` it home's sockets; what its last one was asked
        does not matter any more."""
        self._able, self._offers = able, offers
        for answer in self._asked.values():
            if not answer.done():
                answer.set_result(False)

    async def listen(self, files: FileServerLink) -> None:
        """Answer until the file server has ended."""
        try:
            while True:
                match read(await wire.arecv(files.questions), *fileserver_queries.QUESTIONS):
                    case fileserver_queries.Offer() as offer:
                        self._tasks.spawn(self._offer(files, offer))
                    case fileserver_queries.Lacks() as lacking:
                        self._tasks.spawn(self._lack(files, lacking))
                    case fileserver_queries.Caller() as caller:
                        self._tasks.spawn(self._caller(files, caller))
                    case fileserver_queries.Dying(id=number):
                        self._tasks.spawn(self._dying(files, number))
                    case fileserver_queries.Used() as used:
                        self._tasks.spawn(self._used(files, used))
                    case fileserver_queries.Opened() as opened if not self._restores_here():
                        self._tasks.spawn(self._used(files, opened))
                    case fileserver_queries.Unwritten(why=why):
                        self.unwritten = why
                        if why:
                            self.on_unwritten(why)
        except (EOFError, OSError):
            self._tasks.cancel()

    async def _offer(self, files: FileServerLink, m: fileserver_queries.Offer) -> None:
        """The guest is about to hear of a socket of home's."""
        done = False
        if self._offers:
            offer = Offer(id=next(self._numbers), number=m.number, kind=m.kind)
            with contextlib.suppress(TimeoutError):
                done = await asyncio.wait_for(self._ask(offer), timeouts.FACTS())
        await wire.asend(files.questions, **fileserver_queries.Answer(id=m.id, comes=done).to_map())

    async def _caller(self, files: FileServerLink, m: fileserver_queries.Caller) -> None:
        """See :mod:`mig.homefs.callers`.  In a move the keeper that hears us may be an older one, which never answers."""
        await self._settled()
        on = False
        if self._able:
            question = Caller(id=next(self._numbers), what=m.what, tid=m.tid, ino=m.ino)
            with contextlib.suppress(TimeoutError):
                on = await asyncio.wait_for(self._ask(question), timeouts.FACTS() if self._moving() else None)
        comes = on and m.what in COMES_HOME
        first = comes and not self._comes
        self._comes = self._comes or comes
        if comes:
            await self._ask(StandStill(id=next(self._numbers), on=True))
        await wire.asend(files.questions, **fileserver_queries.Answer(id=m.id, comes=on).to_map())
        if first:
            try:
                if await self._come_or_wait(COMES_HOME[m.what].format(m.name)):
                    await self._ask(StandStill(id=next(self._numbers), on=False))
            finally:
                self._comes = False

    async def _dying(self, files: FileServerLink, number: int) -> None:
        """See :mod:`mig.homefs.locks.killed_cell`."""
        dies = False
        if self._able:
            with contextlib.suppress(TimeoutError):
                dies = await asyncio.wait_for(self._ask(Dying(id=next(self._numbers))), timeouts.DYING())
        await wire.asend(files.questions, **fileserver_queries.Answer(id=number, comes=dies).to_map())

    async def _lack(self, files: FileServerLink, m: fileserver_queries.Lacks) -> None:
        """Have it look again from time to time: somebody may put the file there."""
        if m.path not in self._lacking:
            self._lacking.add(m.path)
            self.lacks(m.path)
        self.waits_for, self._last_lack = lacking(m.path), m
        await asyncio.sleep(AGAIN_S)
        await wire.asend(files.questions, **fileserver_queries.Answer(id=m.id, comes=True).to_map())
        await asyncio.sleep(AGAIN_S)
        if self._last_lack is m:  # it was not asked again, so the file is there
            self.waits_for = ""

    def _restores_here(self) -> bool:
        """Whether the guest is on its way home: then CRIU opens its files here."""
        return self._moving() and (order := self._order()) is not None and order.to.id == self._node.id

    async def _used(self, files: FileServerLink, m: fileserver_queries.Used | fileserver_queries.Opened) -> None:
        name = os.path.basename(m.path.removesuffix(" (deleted)"))
        await self._settled()
        comes = self._comes or (self._able and await self._has_mapped(m.file[1], name, sleeps=isinstance(m, fileserver_queries.Opened)))
        first = comes and not self._comes
        self._comes = self._comes or comes
        if comes:
            self._touched[m.file] = m.path
        if comes and self._able:  # each time: a move that was under way has thawed it, here or elsewhere
            await self._ask(StandStill(id=next(self._numbers), on=True))
        if isinstance(m, fileserver_queries.Used):
            await wire.asend(files.questions, **fileserver_queries.Answer(id=m.id, comes=comes).to_map())
        if first:
            try:
                waited = await self._bring_home(files, m.path, m.pid)
            finally:
                self._comes, self._touched = False, {}
            if waited:  # not before: its next question would find it on its way home, and nobody would thaw it again
                await self._ask(StandStill(id=next(self._numbers), on=False))

    async def _settled(self) -> None:
        """A copy may ask before its keeper has told us that it runs: we would have its frozen original stand still."""
        until = time.monotonic() + timeouts.FACTS()
        while self._moving() and (order := self._order()) is not None and order.copy_may_run and time.monotonic() < until:
            await asyncio.sleep(0.01)

    async def _has_mapped(self, ino: int, name: str, *, sleeps: bool) -> bool:
        try:
            return await asyncio.wait_for(self._ask(Mapped(id=next(self._numbers), ino=ino, name=name, sleeps=sleeps)), timeouts.FACTS())
        except TimeoutError:
            return True  # a thread of it that maps something waits for another that waits for us

    async def _bring_home(self, files: FileServerLink, path: str, other: int) -> bool:
        """Until it is home, or (True) is to go on where it is: it then touches the page again."""
        await self._let_go(files)
        who = f"{procfs.comm(other)} ({other})" if other > 0 and procfs.state(other) else "a program"
        if waited := await self._come_or_wait(f"{who} at home uses memory of {path} that it uses too", may_pass=True):
            await self._let_go(files)  # what it was given since
        return waited

    async def _come_or_wait(self, reason: str, *, may_pass: bool = False) -> bool:
        """True: it is still away, has waited, and is to be thawed.  ``may_pass``: waiting may end the reason."""
        while self._moving():  # it takes the guest along, or gives up
            await asyncio.sleep(0.02)
        if not self._able:
            return False
        if time.monotonic() - self._waited_at > WAITS_S[1]:
            self._wait = WAITS_S[0]
        if not self.is_saved():
            why = await self._come(reason)
        elif may_pass and self._wait < SAVED_WAIT_S:
            why = "no checkpoints would be taken there"
        else:
            why = await self._come(f"{reason}; it has no checkpoints until it leaves home again")
        if not why:
            self._wait = WAITS_S[0]
            return False
        log.warning("%s; the guest cannot come home, so it waits: %s", reason, why)
        self.waits_for = f"{reason}, and it has not come home: {why}"
        await asyncio.sleep(self._wait)
        self.waits_for, self._wait, self._waited_at = "", min(2 * self._wait, WAITS_S[1]), time.monotonic()
        return True

    async def _let_go(self, files: FileServerLink) -> None:
        for key, path in list(self._touched.items()):
            if not (await files.ask(LetGo(file=key), Gone)).done:
                log.warning("the guest's host does not say that it has dropped %s", path)

    async def _come(self, reason: str) -> str:
        """Have it come home; returns why it did not, or nothing."""
        failure = ""

        async def reply(m: Message) -> None:
            nonlocal failure
            if isinstance(m, Moved) and not m.ok:
                failure = MigError.from_wire(m.error).message

        order = Move(to=self._node, kind="home", reason=reason, auto=True, memory_mode="post-copy", hold_s=STAY_S)
        self.needs_home = True
        try:
            await self._obey(order, reply)
        finally:
            self.needs_home = False
        return failure

    async def _ask(self, question: Offer | StandStill | Mapped | Dying | Caller) -> bool:
        """Ask the keeper; False when the guest is in another cell before it answers."""
        answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._asked[question.id] = answer
        try:
            self._tell(question)
            return await answer
        finally:
            del self._asked[question.id]

    def answered(self, m: Answer) -> None:
        """A keeper's answer."""
        answer = self._asked.get(m.id)
        if answer is not None and not answer.done():
            answer.set_result(m.on)
