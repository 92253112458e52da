"""The parameters of a cell, and the error that its operations raise."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

from mig import paths
from mig.errors import MigError
from mig.kernel.tty_devices import pts_index
from mig.model import External, ProcessFacts
from mig.pids.ranges import PidRange

Mode = Literal["remote", "home"]


class CellError(MigError):
    """Creating a cell or restoring the guest in it failed. ``step`` names the failed step, and ``reasons`` has CRIU's messages."""

    code = "cell"

    def __init__(self, step: str, message: str, *, reasons: Iterable[str] = (), hint: str = "") -> None:
        super().__init__(message if step == "restore" else f"cell, {step}: {message}", reasons=list(reasons), hint=hint)
        self.step = step


@dataclass
class GuestEnd:
    """The descriptor that the guest gets in place of one external (a pipe, socket or terminal shared with home).

    ``fd`` is the guest's end; it is -1 for a terminal, whose slave is created in the cell. ``alt_fd`` is an alternative that
    :meth:`Cell.restore` can give instead: at home, a proxied pipe in place of the real one while data is still buffered.
    """

    external: External
    fd: int = -1
    alt_fd: int = -1


class Placeholders(NamedTuple):
    """The PIDs that a part may signal in its cell, and the cell's end of the link on which that is reported to the keeper."""

    pids: frozenset[int]
    link: int


@dataclass
class CellSpec:
    """The parameters of :meth:`mig.cell.namespaces.cell.Cell.start`.

    * ``root``: the mount point of home's files in the caller's mount namespace, containing ``/.cell`` and ``/run/criu.kdat``. Unused in
      mode ``home``, where the cell sees this node's own tree.
    * ``work``: the cell's working directory on this node. ``img_fd``: the image directory.
    * ``cgroup``: the cgroup v2 directory that the cell creates and ``kill`` removes.
    * ``clocks``: the offsets of the guest's CLOCK_MONOTONIC and CLOCK_BOOTTIME from the keeper's, in nanoseconds.
    * ``network``: a descriptor of the namespace with home's network, or -1 to use this node's.
    """

    mode: Mode
    root: str
    work: Path
    img_fd: int
    cgroup: Path
    facts: ProcessFacts
    externals: list[GuestEnd] = field(default_factory=list)
    clocks: tuple[int, int] = (0, 0)
    network: int = -1
    unit: Path | None = None
    """The v2 group under which the guest's group is created, or None for ``cgroup``."""
    pids: tuple[PidRange, int] | None = None
    """The PID range to allocate from, and init's end of its link to the keeper (:mod:`mig.pids`)."""
    placeholders: Placeholders | None = None
    """Only for a part (:mod:`mig.cell.split.relatives`)."""
    view: int = -1
    """In mode ``home``, a detached copy of the mounts that a sandboxed guest sees (:meth:`mig.sandbox.view.View.clone`)."""
    starts: bool = False
    """Whether the guest starts by exec, so that the cell needs no CRIU worker."""
    devices: Sequence[str] = ()
    """The entries of home's /dev that the cell's links to, unless it has its own."""
    criu_dir: Path = field(default_factory=lambda: paths.libexec() / "criu")

    @property
    def terminals(self) -> list[External]:
        """The terminals among the externals."""
        return [g.external for g in self.externals if g.external.kind == "tty"]

    @property
    def led_terminal(self) -> External | None:
        """The guest's controlling terminal if a placeholder process leads its session, otherwise None."""
        f = self.facts
        led = f.sid not in (0, f.pid)
        return next((e for e in self.terminals if led and e.index == pts_index(f.tty_nr)), None)

    @property
    def can_lose_parent(self) -> bool:
        """Whether the placeholder for the guest's parent may exit: it stands for no relative of a part, and the terminal can do without."""
        f = self.facts
        holds_terminal = self.led_terminal is not None and (f.ppid == f.sid or f.ppid == f.tpgid != f.pgid)
        return f.ppid > 1 and self.placeholders is None and not holds_terminal

    @property
    def users_parent(self) -> int:
        """The PID of the guest's parent if its placeholder has the guest's real user ID, so that ``kill -0`` succeeds as at home, or 0.

        The guest can then kill it too.
        """
        return self.facts.ppid if self.can_lose_parent and self.facts.ppid in (self.facts.may_signal or ()) else 0

    @property
    def ends(self) -> list[GuestEnd]:
        """The pipe ends and sockets among the externals."""
        return [g for g in self.externals if g.external.kind != "tty"]

    @property
    def given_fds(self) -> list[int]:
        """The guest's ends of its pipes and sockets."""
        return [fd for g in self.ends for fd in (g.fd, g.alt_fd) if fd >= 0]
