"""The registry of this node's agents and keepers. They are discovered by their sockets, so a restarted omdiscd finds every guest again.

An agent serves a guest whose home is here, a keeper one that runs here. A guest that has come home has both.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path

from mig import paths, timeouts, wire
from mig.kernel import procfs
from mig.messages.message import Message, read
from mig.messages.orders import Node
from mig.messages.watch import NEWS, Costs, Event, State, Watch
from mig.model import EventMap, GuestState, NodeInfo
from mig.tasks import paced
from omdiscd.guests.new_names import NewNames

log = logging.getLogger(__name__)

SCAN = 0.5
"""Seconds between scans of the socket directories."""
_STALE = 0.4
"""Seconds after which a socket without a listener is removed, because its owner was killed. The new socket of an older version
lacks one for a moment.
"""


class Link:
    """The connection to one agent or keeper."""

    def __init__(self, path: Path, role: str, sock: socket.socket) -> None:
        self.path, self.role, self.sock = path, role, sock
        self.inode = _inode(path)
        self.state: GuestState | None = None
        self.transferred_at = time.monotonic()
        """Monotonic time up to which its guest's memory may have been in transit."""
        self.known = asyncio.Event()  # set with the first state
        self.since = time.monotonic()
        self.closed = False
        self.exited_pid = 0  # the process whose exit the helper has reported last
        self.dead = ""  # the last host that was reported to this agent as dead
        self._orders: dict[int, asyncio.Queue[wire.Map | None]] = {}
        self._ids = itertools.count(1)
        self._lock = asyncio.Lock()

    async def send(self, m: Message, **number: int) -> None:
        """Send one message to the helper. Raises ``ConnectionError`` if it has disconnected."""
        async with self._lock:
            await wire.asend(self.sock, **m.to_map(), **number)

    async def order(self, m: Message) -> tuple[int, asyncio.Queue[wire.Map | None]]:
        """Send an order to the helper. Return its id and a queue that receives the answers, and None if the helper disconnects."""
        i = next(self._ids)
        q: asyncio.Queue[wire.Map | None] = asyncio.Queue()
        self._orders[i] = q
        try:
            await self.send(m, id=i)
        except OSError:
            q.put_nowait(None)
        return i, q

    def done(self, i: int) -> None:
        """Stop collecting answers to order ``i``."""
        self._orders.pop(i, None)

    def answer(self, m: wire.Map) -> None:
        """Queue the helper's answer ``m`` for the sender of the matching order."""
        if q := self._orders.get(int(m.get("id") or 0)):
            q.put_nowait(m)

    def end(self) -> None:
        """Close the connection, and wake everyone who waits for the helper's state or answers."""
        self.closed = True
        self.known.set()
        self.sock.close()
        for q in self._orders.values():
            q.put_nowait(None)


@functools.lru_cache(maxsize=4096)
def _socket_path(directory: Path, stem: int | str) -> Path:
    """Cached, because the balancer asks for each process of each job ten times a second."""
    return directory / f"{stem}.sock"


def _inode(path: Path) -> int:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return 0


def _unlink_if_same(path: Path, inode: int) -> bool:
    """Remove ``path``, and return False instead if a new helper has replaced ``inode`` there. unlink(2) cannot check that atomically."""
    try:
        aside = path.rename(path.with_suffix(".stale"))
    except FileNotFoundError:
        return True
    if not (is_same := _inode(aside) == inode):
        with contextlib.suppress(FileExistsError):  # replaced once more
            path.hardlink_to(aside)
    aside.unlink()
    return is_same


def _is_alive(pid: int) -> bool:
    try:
        return not procfs.stat(pid).is_exiting
    except ProcessLookupError:
        return False


def _placement(s: GuestState) -> tuple[object, ...]:
    return s.pid, s.host_pid, s.helper, s.home, s.where, s.state


class Guests:
    """The registry that connects to every agent and keeper on this node, tracks their state and forwards their events."""

    def __init__(self, me: Callable[[], NodeInfo], event: Callable[[EventMap], None], changed: Callable[[], None]) -> None:
        self._me, self._event, self._changed = me, event, changed
        self.on_agent_gone: Callable[[int, GuestState | None], None] = lambda pid, state: None
        """Callback for every agent that exits, for any reason. It gets the guest's home PID and last state."""
        self.on_costs: Callable[[Costs], None] = lambda costs: None
        """Callback that gets the measured cost of each guest's move away from this node."""
        self.on_renamed: Callable[[GuestState, GuestState], None] = lambda old, new: None
        """Callback for each of this node's guests that gets another PID, because its root has exited and other processes live on."""
        self.on_state: Callable[[Link, GuestState], None] = lambda link, state: None
        """Callback for each state that an agent or keeper reports."""
        self.links: dict[Path, Link] = {}
        self._tasks: dict[Path, asyncio.Task[None]] = {}
        self._refused: dict[Path, float] = {}
        self._new_agents = NewNames(paths.AGENTS)

    async def run(self) -> None:
        """Look for new sockets until cancelled."""
        with self._new_agents.watching():
            while True:
                async with paced(SCAN):
                    self.look()

    async def look_for_agent(self, pid: int) -> None:
        """Connect to the new agent of process ``pid``, or else wait briefly for its socket."""
        if (path := _socket_path(paths.AGENTS, pid)).exists():
            self.look()
        if path not in self.links or self.links[path].closed:
            await self._new_agents.wait()

    def look(self) -> None:
        """Connect to every socket that is not connected yet."""
        for directory, role in ((paths.AGENTS, "agent"), (paths.KEEPERS, "keeper")):
            for name in os.listdir(directory):
                if name.endswith(".sock") and (f := _socket_path(directory, name[:-5])) not in self._tasks and not self._follow_rename(f):
                    self._connect(f, role)

    async def refresh(self) -> None:
        """Find the keepers that are newer than the last scan, and wait for their states. Afterwards every running guest is known.

        A keeper that does not report delays requests only during its first ``timeouts.LOCAL``.
        """
        with contextlib.suppress(OSError):  # out of descriptors: the periodic scan reports that
            self.look()
        for link in self.keepers():
            if not link.known.is_set():
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(link.known.wait(), link.since + timeouts.LOCAL() - time.monotonic())

    def _follow_rename(self, path: Path) -> bool:
        """Return whether ``path`` is the new name of a connected socket, and file its link under that name."""
        inode = _inode(path)
        for link in self.links.values():
            if link.inode == inode != 0 and _inode(link.path) != inode:
                self.links[path], self._tasks[path] = self.links.pop(link.path), self._tasks.pop(link.path)
                link.path = path
                return True
        return False

    def _connect(self, path: Path, role: str) -> None:
        s = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        inode = _inode(path)
        try:
            s.connect(str(path))  # a unix socket connects at once
        except OSError as e:
            s.close()
            self._unreachable(path, inode, e)
            return
        self._refused.pop(path, None)
        link = self.links[path] = Link(path, role, s)
        self._tasks[path] = asyncio.ensure_future(self._serve(link))

    async def _serve(self, link: Link) -> None:
        path, role = link.path, link.role
        try:
            await link.send(Watch())
            while True:
                m = await wire.arecv(link.sock)
                try:
                    self._message(link, m)
                except (ValueError, TypeError) as e:  # a helper of another version; it is alive, so keep the connection
                    log.warning("%s %s sent a message that is not understood: %s", role, path.stem, e)
        except (EOFError, OSError) as e:
            log.info("%s %s has ended the connection: %s", role, path.stem, e)
        finally:
            del self.links[path := link.path]
            self._tasks.pop(path, None)
            link.end()
            self._changed()
        if role == "agent" and not (path.exists() and link.state and _is_alive(link.state.helper)):  # else the next look finds it again
            self.on_agent_gone(int(path.stem), link.state)

    def _unreachable(self, path: Path, inode: int, e: OSError) -> None:
        if not isinstance(e, ConnectionRefusedError):  # it is gone, or its owner lives and has a full backlog
            self._refused.pop(path, None)
        elif time.monotonic() - self._refused.setdefault(path, time.monotonic()) > _STALE:
            self._refused.pop(path)
            if _unlink_if_same(path, inode):
                log.info("nobody listens on %s: removed", path)
                if path.parent == paths.AGENTS:
                    self.on_agent_gone(int(path.stem), None)

    def _message(self, link: Link, m: wire.Map) -> None:
        match read(m, *NEWS):
            case State(state=state):
                old, link.state = link.state, state
                if old is not None and old.is_transferring:
                    link.transferred_at = time.monotonic()
                if old is not None and old.pid != state.pid:
                    self.look()
                    if link.role == "agent":
                        self.on_renamed(old, state)
                link.known.set()
                if old is None or _placement(old) != _placement(state):  # most reports bring only new statistics
                    self._changed()
                self.on_state(link, state)
            case Event(event=event):
                if event.get("kind") == "end":
                    link.exited_pid = event.get("pid", 0)
                self._event(event)
            case Costs() as costs:
                self.on_costs(costs)
            case _:
                link.answer(m)

    # -- looking up ---------------------------------------------------------------------------------------------------------------

    def agent(self, pid: int) -> Link | None:
        """Return the connection to the agent of the guest whose home PID on this node is ``pid``, or None."""
        return self.links.get(_socket_path(paths.AGENTS, pid))

    def keeper(self, host_pid: int) -> Link | None:
        """Return the connection to the keeper of the guest that runs here as ``host_pid``, or None."""
        return next((k for k in self.keepers() if k.state and k.state.host_pid == host_pid), None)

    def parent_of(self, pid: int) -> Link | None:
        """Return the connection to the agent of the guest that has a child deputy with this PID, or None."""
        return next((a for a in self.agents() if a.state and any(child == pid for child, _ in a.state.children)), None)

    def agents(self) -> list[Link]:
        """Return the connections to all agents."""
        return [x for x in self.links.values() if x.role == "agent"]

    def keepers(self) -> list[Link]:
        """Return the connections to all keepers."""
        return [x for x in self.links.values() if x.role == "keeper"]

    def helpers(self) -> set[int]:
        """Return the PIDs of all agents and keepers."""
        return {x.state.helper for x in self.links.values() if x.state and x.state.helper}

    def hosts(self) -> set[int]:
        """Return the local PIDs of all guests that run on this node."""
        return {k.state.host_pid for k in self.keepers() if k.state and k.state.host_pid}

    def rows(self) -> list[GuestState]:
        """Return the state of each guest: as its agent reports it if this node is its home, else as its keeper does."""
        home = self._me().name
        mine = {x.state.pid for x in self.agents() if x.state}
        rows = [x.state for x in self.agents() if x.state]
        return rows + [k.state for k in self.keepers() if k.state and not (k.state.home == home and k.state.pid in mine)]

    def hosted(self) -> int:
        """Count the guests that run here and whose home is another node."""
        home = self._me().name
        return sum(1 for k in self.keepers() if k.state is None or k.state.home != home)

    async def tell_of_dead(self, living: set[str]) -> None:
        """Notify each agent whose host is not in ``living``, once. The host may have died while omdiscd was down, or during the guest's
        move.
        """
        for x in self.agents():
            before, x.dead = x.dead, x.state.where if x.state and x.state.where not in living else ""
            if x.dead not in ("", before):
                with contextlib.suppress(OSError):  # gone; its reader task notices
                    await x.send(Node(name=x.dead, state="dead", boot=""))

    async def tell_agents(self, node: NodeInfo, state: str) -> None:
        """Report a node's new state or reboot to the agents whose guests run there or are moving."""
        for x in self.agents():
            if x.state is None or x.state.where == node.name or x.state.state in ("moving", "in-doubt", "settling"):
                try:
                    await x.send(Node(name=node.name, state=state, boot=node.boot))
                except OSError:
                    continue  # gone; its reader task notices
