"""What a cell is made from."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from mig import paths
from mig.errors import MigError
from mig.kernel.tty_devices import pts_index
from mig.model import External, ProcessFacts

Mode = Literal["remote", "home"]


class CellError(MigError):
    """A cell could not be made, or the guest could not be restored in it.  ``step`` names what failed; CRIU's words are in ``reasons``."""

    code = "cell"

    def __init__(self, step: str, message: str, *, reasons: Iterable[str] = (), hint: str = "") -> None:
        super().__init__(message if step == "restore" else f"cell, {step}: {message}", reasons=list(reasons), hint=hint)
        self.step = step


@dataclass
class Given:
    """What the guest gets in place of something that it shares with the world at home.

    ``fd`` is the guest's end of a pipe; a terminal has none (-1), its slave is made in the cell.  ``alt_fd`` is another end that
    :meth:`Cell.restore` may be told to give instead (at home: a pipe that holds what was read too early, or the real one).
    """

    external: External
    fd: int = -1
    alt_fd: int = -1


@dataclass
class CellSpec:
    """Everything that :meth:`mig.cell.namespaces.cell.Cell.start` needs.

    ``root``: where home's files are mounted (a mount point in the caller's mount namespace, with the mount points ``/.cell`` and
    ``/run/criu.kdat`` in it); unused in mode ``home``, where the cell sees this node's own tree.  ``work``: a directory of this cell's
    own on this node.  ``img_fd``: the image directory.  ``cgroup``: a cgroup-v2 directory, made here and removed by ``kill``.
    ``clocks``: nanoseconds by which the guest's CLOCK_MONOTONIC and CLOCK_BOOTTIME are ahead of the keeper's.  ``network``:
    the namespace with home's network, for a cell that gets it (-1: it uses this node's).
    """

    mode: Mode
    root: str
    work: Path
    img_fd: int
    cgroup: Path
    facts: ProcessFacts
    externals: list[Given] = field(default_factory=list)
    clocks: tuple[int, int] = (0, 0)
    network: int = -1
    unit: Path | None = None
    """The v2 group in which the guest's is made, if not in ``cgroup``."""
    criu_dir: Path = field(default_factory=lambda: paths.libexec() / "criu")

    @property
    def terminals(self) -> list[External]:
        """The terminals among the externals."""
        return [g.external for g in self.externals if g.external.kind == "tty"]

    @property
    def led_terminal(self) -> External | None:
        """The controlling terminal of the guest, if its session is led by one of ours, not by the guest itself."""
        f = self.facts
        led = f.sid not in (0, f.pid)
        return next((e for e in self.terminals if led and e.index == pts_index(f.tty_nr)), None)

    @property
    def ends(self) -> list[Given]:
        """The pipe ends and sockets among the externals."""
        return [g for g in self.externals if g.external.kind != "tty"]

    @property
    def given_fds(self) -> list[int]:
        """The guest's ends of its pipes and sockets."""
        return [fd for g in self.ends for fd in (g.fd, g.alt_fd) if fd >= 0]
