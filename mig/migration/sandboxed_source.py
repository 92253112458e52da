"""What the source of a move does for a sandboxed tree. For any other tree all of it does nothing."""

from __future__ import annotations

from collections.abc import Iterable

from mig import binaries, installation
from mig.criu import sandbox_images
from mig.errors import CannotMove, MoveFailed
from mig.kernel import procfs
from mig.model import ProcessFacts, Sandbox
from mig.sandbox import confinement, mount_table
from mig.sandbox.confinement import Confinement


class SandboxedSource:
    """The sandbox of the tree in one move."""

    def __init__(self) -> None:
        self.root: str | None = None
        """See :attr:`mig.messages.dump_helper.Begin.sandbox`."""
        self._sandbox = Sandbox()
        self._pid = 0
        self._inspected: Confinement | None = None

    @property
    def is_rebuilt(self) -> bool:
        """Whether the destination has to create namespaces for the tree."""
        return bool(self._sandbox.view) or self._sandbox.has_users

    def begin(self, facts: ProcessFacts, pid: int, *, in_cell: bool) -> None:
        """Note the sandbox in the new ``facts`` of the tree under ``pid``. Raises :class:`CannotMove` if CRIU could not dump it."""
        if facts.sandbox is None:
            return
        if problem := binaries.problem("sandbox.so"):
            raise CannotMove(f"{facts.comm} ({facts.pid}) cannot be moved", reasons=[problem], hint=installation.remedy("helpers"))
        self._sandbox, self._pid, self._inspected = facts.sandbox, pid, confinement.of(pid)
        self.root = "/" if in_cell and facts.has_view else facts.sandbox.root

    def name(self, path: str) -> str:
        """Return the name in the images of the file that /proc shows as ``path``."""
        return mount_table.relative(path, self.root) if self.root and mount_table.is_below(path, self.root) else path

    def path(self, path: str) -> str:
        """Return a path by which we reach the file that /proc shows as ``path``."""
        return f"/proc/{self._pid}/root{self.name(path)}" if self.root else path

    def check_unchanged(self, pids: Iterable[int]) -> None:
        """Raise :class:`MoveFailed` if one of the frozen ``pids`` has left the sandbox. CRIU would not notice."""
        if self._inspected is not None and (pid := confinement.first_outside(pids, self._inspected, same_root=bool(self.root))):
            raise MoveFailed(f"process {procfs.inner(pid)}, or a thread of it, has other namespaces or another root than its sandbox")

    def after_dump(self, img: str) -> None:
        """Give the images the form in which they travel."""
        if self._sandbox.has_users:
            s = procfs.status(self._pid)
            sandbox_images.set_real_ids(img, s.uids[0], s.gids[0], s.groups)
