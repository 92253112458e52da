"""Resolution of conflicts in which the guest and a program at home map the same file: the guest comes home, where they share its pages.

The file server detects a possible conflict (:mod:`mig.homefs.coherence.mappings`). The keeper knows what the guest has mapped, and
freezes it (:mod:`mig.cell.resources.mmap_conflict`). The file server's other queries for the keeper are relayed here too.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
import time
from collections.abc import Awaitable, Callable

from mig import losses, timeouts, wire
from mig.agent.guest import HomeGuest
from mig.agent.move.order import MoveOrder
from mig.agent.resources.directory_locks import find_conflict
from mig.agent.resources.fileserver_link import FileServerLink
from mig.control_socket import Reply
from mig.cpu import numbers
from mig.errors import MigError
from mig.homefs.callers import COMES_HOME, LOCKED_DIRECTORY, OPENS_DEVICE, OPENS_GETCPU, PROBES_DEVICE, USES_LOCKS, WITH_NUMBER, WITH_PATH
from mig.homefs.guest import Key
from mig.kernel import procfs
from mig.messages import fileserver_queries
from mig.messages.cell_queries import Answer, Caller, Dying, Mapped, Offer, StandStill
from mig.messages.file_server import Gone, LetGo
from mig.messages.home import LockedDirectories, Notice, Running
from mig.messages.message import Message, read
from mig.messages.orders import Move, Moved
from mig.tasks import Tasks

log = logging.getLogger(__name__)

STAY_S = 600.0
"""Seconds for which no balancer sends the guest away again: programs that have shared a mapping are likely to do so again."""
RETRY_S = 5.0
"""Seconds between two checks for a file that is missing on a guard."""
WAITS_S = 1.0, 60.0
"""The first and the longest pause, in seconds, for which a guest stays frozen after a failed attempt to bring it home."""
CHECKPOINTED_WAIT_S = 8.0
"""A job loses its checkpoints when it shares a mapping at home. So it first waits for the other program, until the pause reaches this."""
OPEN_ATTEMPTS = 3
"""The number of failed moves home after which an open that works only there fails."""
_POLL_S = 0.005


def describe_missing(path: str) -> str:
    """Return the message for a guest that waits on its guard for a file without a replica."""
    path, _, alias = path.partition("\0")  # see mig.guard.files.partial.Lacks
    if alias:
        return f"it needs {path}, but its guard has that bind-mounted directory only as {alias}; run `mosctl recover --force` at its home"
    return f"it needs {path}, which had not come from its home; it resumes when the same file is there, with the same mtime (cp -p)"


class ConflictResolver:
    """Answers the file server's queries, and brings the guest home when it conflicts with a program there.

    ``tell`` sends a message to the present keeper, ``obey`` carries out a move order, and ``order`` returns the latest such order.
    ``notify`` tells the guest's user.
    """

    def __init__(
        self,
        guest: HomeGuest,
        tell: Callable[[Message], None],
        obey: Callable[[Move, Reply], Awaitable[None]],
        order: Callable[[], MoveOrder | None],
        is_checkpointed: Callable[[], bool],
        notify: Callable[[Notice], None],
    ) -> None:
        self.notify = notify
        self._guest, self._tell, self._obey, self._order, self._is_checkpointed = guest, tell, obey, order, is_checkpointed
        self._can_ask = False  # the guest is away, and its keeper understands our queries
        self._offers = False  # that keeper also binds proxies for home's unix sockets
        self._always_answers = False  # that keeper ignores no query, as one of version 0.1 may
        self._holds_opens = False  # that keeper has mig.cell.resources.pending_opens
        self._epoch = 0  # of that keeper
        self._doubted: MoveOrder | None = None  # the last move whose keeper has reported too late
        self._numbers = itertools.count(1)
        self._asked: dict[int, asyncio.Future[bool]] = {}
        self._is_coming = False  # true from the freeze until the guest is at home
        self._touched: dict[Key, str] = {}  # the shared files of which the host was given pages meanwhile
        self._recalling = self._has_lock_conflict = False
        self._wait = WAITS_S[0]
        self._tasks = Tasks()
        self._lacking, self._probed = set[str](), set[str]()
        self.waits_for = ""
        """Why the guest is stalled by a missing file or a conflict, and what to do; "" if it is not."""
        self._last_lack: fileserver_queries.Lacks | None = None
        self._waited_at = 0.0
        self.needs_home = False
        """Whether the guest is being brought home to use home's files directly."""
        self.unwritten = ""
        """The error from the write-back of the guest's dirty pages, or ""."""

    def is_away(self) -> bool | None:
        """Return whether the guest reaches home's files through the file server, or None while it moves."""
        return None if self._guest.life.is_busy else self._can_ask

    def on_arrival(self, m: Running) -> None:
        """Record what the guest's new keeper supports, and answer the queries that are pending at the old one with False."""
        self._can_ask, self._offers, self._holds_opens = m.answers, m.offers, bool(m.holds_opens)
        self._always_answers, self._epoch = bool(m.orders_output), self._guest.life.epoch
        for answer in self._asked.values():
            if not answer.done():
                answer.set_result(False)

    async def listen(self, files: FileServerLink, on_pipe: Callable[[Key, list[str]], None]) -> None:
        """Answer the file server's queries until it exits. ``on_pipe`` gets its reports of named pipes."""
        try:
            while True:
                match read(await wire.arecv(files.questions), *fileserver_queries.QUESTIONS):
                    case fileserver_queries.Offer() as offer:
                        self._tasks.spawn(self._offer(files, offer))
                    case fileserver_queries.Lacks() as lacking:
                        self._tasks.spawn(self._on_missing_file(files, lacking))
                    case fileserver_queries.Caller(id=number, what=what) if what == USES_LOCKS:
                        files.may_hold_locks = True
                        with contextlib.suppress(ConnectionError):  # the server has died, and its last warnings may still be queued
                            await wire.asend(files.questions, **fileserver_queries.Answer(id=number, comes=False).to_map())
                    case fileserver_queries.Caller() as caller:
                        self._tasks.spawn(self._ask_caller(files, caller))
                    case fileserver_queries.Dying(id=number):
                        self._tasks.spawn(self._ask_dying(files, number))
                    case fileserver_queries.Used() as used:
                        self._tasks.spawn(self._on_shared_use(files, used))
                    case fileserver_queries.Opened() as opened if not self._is_restoring_here():
                        self._tasks.spawn(self._on_shared_use(files, opened))
                    case fileserver_queries.Doubt(text=text, unreliable=unreliable):
                        self.notify(Notice(kind="error", text=text, unreliable=unreliable, prints=True))
                    case fileserver_queries.OwnPipe(file=key, names=names):
                        on_pipe(key, names)
                    case fileserver_queries.Unwritten(why=why):
                        self.unwritten = why
                        if why:
                            self._guest.emit("error", "failed", error=why)
        except (EOFError, OSError):
            self._tasks.cancel()

    async def _offer(self, files: FileServerLink, m: fileserver_queries.Offer) -> None:
        """Have the keeper bind a proxy for a unix socket of home's, before the guest's lookup of it returns."""
        await self._wait_for_move()
        done = self._offers and await self._ask_patiently(Offer(id=next(self._numbers), number=m.number, kind=m.kind))
        await wire.asend(files.questions, **fileserver_queries.Answer(id=m.id, comes=done).to_map())

    async def _ask_caller(self, files: FileServerLink, m: fileserver_queries.Caller) -> None:
        """Relay a query of :mod:`mig.homefs.callers`."""
        await self._wait_for_move()
        stays = m.what == OPENS_DEVICE and (self._guest.forgoes_devices or self._is_checkpointed())
        on, what = False, PROBES_DEVICE if stays else m.what
        if self._can_ask:
            size = int(m.name) if m.what in WITH_NUMBER else numbers.count() if m.what == OPENS_GETCPU else 0
            path = m.name if m.what in WITH_PATH else None
            on = await self._ask_patiently(Caller(id=next(self._numbers), what=what, tid=m.tid, ino=m.ino, size=size, path=path))
        if on and what == PROBES_DEVICE and m.name not in self._probed:
            self._probed.add(m.name)
            failure = f"it could not open the device {m.name} on {self._guest.row.where}"
            text = f"{failure}; if it needs that, run it at home and without checkpoints (mosrun -h)"
            self.notify(Notice(kind="error", text=text, prints=True))
        comes = on and what in COMES_HOME
        first = comes and not self._is_coming
        self._is_coming = self._is_coming or comes
        if comes:
            await self._ask(StandStill(id=next(self._numbers), on=True))
        await wire.asend(files.questions, **fileserver_queries.Answer(id=m.id, comes=on).to_map())
        if first:
            reason = COMES_HOME[m.what].format(m.name)
            if m.what == LOCKED_DIRECTORY:  # the file server repeats that query
                await self._thaw_if_away(files, self._move_home_or_wait(reason))
            else:
                await self._thaw_if_away(files, self._finish_open(reason, is_device=m.what == OPENS_DEVICE))

    async def _finish_open(self, reason: str, *, is_device: bool) -> bool:
        """Bring home a guest that is frozen in an open. Return True, after telling its user, if it is still away."""
        self._wait = WAITS_S[0]
        for _ in range(OPEN_ATTEMPTS - 1 if self._holds_opens else 0):
            if not await self._move_home_or_wait(reason):
                return False
        if why := await self._try_move_home(reason):
            text = f"{reason}, but it could not come home: {why}; {losses.RUN_AGAIN}"
            self.notify(Notice(kind="error", text=text, unreliable=not is_device, prints=True))
            self._guest.forgoes_devices |= is_device
            if not self._holds_opens:  # the open goes on, and may block until the guest is at home
                self._tasks.spawn(self.recall(reason))
        return bool(why)

    async def _thaw_if_away(self, files: FileServerLink, attempt: Awaitable[bool]) -> None:
        """Await an ``attempt`` to bring the frozen guest home, and thaw the guest if that returns True."""
        try:
            if is_away := await attempt:
                await self._drop_cached_pages(files)  # the pages that the host was given meanwhile
        finally:
            self._is_coming, self._touched = False, {}
        if is_away:  # only now: its next fault would otherwise find it still coming home, and nobody would thaw it
            await self._ask(StandStill(id=next(self._numbers), on=False))

    async def ask_closed(self, what: str, index: int, links: int) -> bool:
        """Send a query of :mod:`mig.agent.resources.closed_locks`. The answer is no during a move, and from an older keeper."""
        with contextlib.suppress(TimeoutError):
            question = Caller(id=next(self._numbers), what=what, tid=0, ino=index, size=links)
            return not self._guest.life.is_busy and await asyncio.wait_for(self._ask(question), timeouts.FACTS())
        return False

    async def is_cell_dying(self) -> bool:
        """Return whether the guest's cell on a host is being killed. False if its keeper does not answer, as an older one."""
        with contextlib.suppress(TimeoutError):
            return self._can_ask and await asyncio.wait_for(self._ask(Dying(id=next(self._numbers))), timeouts.DYING())
        return False

    async def recall(self, reason: str) -> None:
        """Bring the running guest home, and retry until it is there."""
        await self._wait_for_move()
        if self._recalling:
            return
        self._recalling = True
        try:
            while await self._move_home_or_wait(reason):
                pass
        finally:
            self._recalling = False

    async def on_locked_directories(self, m: LockedDirectories, files: FileServerLink) -> None:
        """Report a conflict with the guest's locks on directories, once. If there is none and it keeps locking, bring it home."""
        if self._has_lock_conflict:
            return
        epoch = self._guest.life.epoch
        try:
            conflict = await asyncio.to_thread(find_conflict, m.is_exclusive, files.proc.pid)
        except OSError as e:
            conflict = f"it has locked a directory away from home, which cannot look for other holders ({e}); {losses.RUN_AGAIN}"
        if self._is_restoring_here() or epoch != self._guest.life.epoch:  # the holder may be its own copy
            return
        if conflict:
            self._has_lock_conflict = True
            self.notify(Notice(kind="error", text=conflict, unreliable=True))
        elif m.repeats:
            self._tasks.spawn(self.recall(COMES_HOME[LOCKED_DIRECTORY]))

    async def _ask_dying(self, files: FileServerLink, number: int) -> None:
        """Ask the keeper whether its cell is being killed (:mod:`mig.homefs.locks.killed_cell`)."""
        await self._wait_for_move()
        dies = self._can_ask and await self._ask(Dying(id=next(self._numbers)))
        await wire.asend(files.questions, **fileserver_queries.Answer(id=number, comes=dies).to_map())

    async def _on_missing_file(self, files: FileServerLink, m: fileserver_queries.Lacks) -> None:
        """Report a file that is missing on this guard, and have the file server retry later: somebody may put the file there."""
        if m.path not in self._lacking:
            self._lacking.add(m.path)
            self._guest.emit("guard", "waits", reason=describe_missing(m.path))
        self.waits_for, self._last_lack = describe_missing(m.path), m
        await asyncio.sleep(RETRY_S)
        await wire.asend(files.questions, **fileserver_queries.Answer(id=m.id, comes=True).to_map())
        await asyncio.sleep(RETRY_S)
        if self._last_lack is m:  # it was not asked again, so the file is there
            self.waits_for = ""

    def _is_restoring_here(self) -> bool:
        """Return whether the guest is moving home, in which case it is CRIU that opens its files here."""
        return self._guest.life.is_busy and (order := self._order()) is not None and order.to.id == self._guest.node.id

    async def _on_shared_use(self, files: FileServerLink, m: fileserver_queries.Used | fileserver_queries.Opened) -> None:
        name = os.path.basename(m.path.removesuffix(" (deleted)"))
        await self._wait_for_move()
        sleeps = isinstance(m, fileserver_queries.Opened)
        comes = self._is_coming or (self._can_ask and await self._has_mapped(m.shown or m.file[1], name, sleeps=sleeps))
        first = comes and not self._is_coming
        self._is_coming = self._is_coming or comes
        if comes:
            self._touched[m.file] = m.path
        if comes and self._can_ask:  # each time, because a concurrent move may have thawed the guest
            await self._ask(StandStill(id=next(self._numbers), on=True))
        if isinstance(m, fileserver_queries.Used):
            await wire.asend(files.questions, **fileserver_queries.Answer(id=m.id, comes=comes).to_map())
        if first:
            await self._thaw_if_away(files, self._bring_home(files, m.path, m.pid))

    async def _wait_for_move(self) -> None:
        """Wait for the end of a move whose copy may already run. The query may be the copy's, and must not go to the frozen original's
        keeper. Before the commit that keeper may answer after all, because the move may be waiting for the query.
        """
        if self._guest.life.is_moving and (order := self._order()) is not None and order.copy_may_run:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._guest.until(lambda life: not life.is_moving), timeouts.FACTS())
        deadline = time.monotonic() + timeouts.ARRIVAL()
        while (order := self._order()) is not None and order is not self._doubted and self._is_unreported(order):
            if time.monotonic() > deadline:
                self._doubted = order
                what = f"{order.to.name} did not answer after its arrival, so a file operation may have had another result than at home"
                self.notify(Notice(kind="error", text=f"{what}; {losses.RUN_AGAIN}", prints=True))
            await asyncio.sleep(_POLL_S)

    def _is_unreported(self, order: MoveOrder) -> bool:
        """Return whether the guest may be running under a keeper that has yet to report that. A first move can end before it does."""
        life = self._guest.life
        if order.wanted.kind == "store" or not (order.is_accepted or order.step == "go"):
            return False
        if life.is_moving:
            return any(epoch > self._epoch for epoch in life.keepers)
        return not self._epoch and life.epoch in life.keepers and not life.is_stored

    async def _has_mapped(self, ino: int, name: str, *, sleeps: bool) -> bool:
        try:
            return await asyncio.wait_for(self._ask(Mapped(id=next(self._numbers), ino=ino, name=name, sleeps=sleeps)), timeouts.FACTS())
        except TimeoutError:
            return True  # a thread that holds the mmap lock waits for one that waits for us

    async def _bring_home(self, files: FileServerLink, path: str, other: int) -> bool:
        """Bring the guest home. Return True if it must instead be thawed where it is, and will then fault on the page again."""
        await self._drop_cached_pages(files)
        who = f"{procfs.comm(other)} ({other})" if other > 0 and procfs.state(other) else "a program"
        return await self._move_home_or_wait(f"{who} at home uses memory of {path} that it uses too", may_pass=True)

    async def _move_home_or_wait(self, reason: str, *, may_pass: bool = False) -> bool:
        """Move the guest home, or else pause. Return True if it is still away and must be thawed. ``may_pass``: waiting may end the
        conflict.
        """
        if time.monotonic() - self._waited_at > WAITS_S[1]:
            self._wait = WAITS_S[0]
        if not (why := await self._try_move_home(reason, may_pass=may_pass)):
            self._wait = WAITS_S[0]
            return False
        log.warning("%s; the guest cannot come home, so it waits: %s", reason, why)
        self.waits_for = f"{reason}, and it has not come home: {why}"
        await asyncio.sleep(self._wait)
        self.waits_for, self._wait, self._waited_at = "", min(2 * self._wait, WAITS_S[1]), time.monotonic()
        return True

    async def _try_move_home(self, reason: str, *, may_pass: bool = False) -> str:
        """Return why the guest is still away after one attempt, or ""."""
        await self._guest.until(lambda life: not life.is_busy)  # a move in progress takes the guest along, or is aborted
        if not self._can_ask:
            return ""
        if not self._is_checkpointed():
            return await self._move_home(reason)
        if may_pass and self._wait < CHECKPOINTED_WAIT_S:
            return "no checkpoints would be taken there"
        return await self._move_home(f"{reason}; it has no checkpoints until it leaves home again")

    async def _drop_cached_pages(self, files: FileServerLink) -> None:
        for key, path in list(self._touched.items()):
            if not (await files.ask(LetGo(file=key), Gone)).done:
                log.warning("the guest's host has not acknowledged the invalidation of %s", path)

    async def _move_home(self, reason: str) -> str:
        """Order the move home. Return why it failed, or ""."""
        failure = ""

        async def reply(m: Message) -> None:
            nonlocal failure
            if isinstance(m, Moved) and not m.ok:
                error = MigError.from_wire(m.error)
                failure = ": ".join([error.message, *error.reasons[:1]])

        order = Move(to=self._guest.node, kind="home", reason=reason, auto=True, memory_mode="post-copy", hold_s=STAY_S)
        self.needs_home = True
        try:
            await self._obey(order, reply)
        finally:
            self.needs_home = False
        return failure

    async def _ask_patiently(self, question: Offer | Caller) -> bool:
        """Return the keeper's answer, however late. The query of a restore times out if it goes to a keeper that may never answer."""
        life = self._guest.life
        will_answer = self._always_answers and self._epoch == life.epoch and life.epoch in life.keepers
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(self._ask(question), timeouts.FACTS() if life.is_busy and not will_answer else None)
        return False

    async def _ask(self, question: Offer | StandStill | Mapped | Dying | Caller) -> bool:
        """Return the keeper's answer, or False if the guest moves to another cell first."""
        answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._asked[question.id] = answer
        try:
            self._tell(question)
            return await answer
        finally:
            del self._asked[question.id]

    def on_answer(self, m: Answer) -> None:
        """Handle a keeper's answer to a query."""
        answer = self._asked.get(m.id)
        if answer is not None and not answer.done():
            answer.set_result(m.on)
