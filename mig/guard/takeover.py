"""Failover: turn a job that this node guards into one of its own, by laying out its checkpoint and files as if it had started here.

Each step can be repeated after a crash.
"""

from __future__ import annotations

import contextlib
import fcntl

from mig.checkpoints import disk
from mig.checkpoints.disk import DIRECTORY, CheckpointDir, Damaged
from mig.checkpoints.files import marks
from mig.errors import MoveFailed
from mig.guard import state
from mig.guard.files.store import Replica
from mig.homefs.undo.writer.generation import Generation
from mig.kernel import pidfd, strictfs
from mig.model import ProcessId


def lacks(name: str) -> bool:
    """Whether a job that was taken over waits for a file that only its home has."""
    return strictfs.exists(state.tree(name).parent / marks.LACKING)


def deputy(name: str) -> ProcessId | None:
    """Return the local deputy of a job that was taken over, or None if it is not running."""
    tree = str(state.tree(name))
    for kept in disk.everything():
        with contextlib.suppress(Damaged):
            about = kept.about()
            if about.root == tree and pidfd.still(who := ProcessId(about.pid, about.start, about.boot)):
                return who
    return None


def is_recovering(name: str) -> bool:
    """Return whether an agent is restarting a job that was taken over.  It may have outlived the omdiscd that has started it."""
    tree, before = str(state.tree(name)), disk.everything()
    for kept in before:
        with contextlib.suppress(Damaged, FileNotFoundError):
            if kept.about().root == tree:
                try:
                    with kept.recovery_lock():
                        pass
                except BlockingIOError:
                    return True
    return [kept.name for kept in before] != [kept.name for kept in disk.everything()]  # a recovery renames the directory


def forget(name: str) -> None:
    """Remove everything that this node has of another node's job, including checkpoints taken here.  The job must not be running here."""
    tree = str(state.tree(name))
    for kept in disk.everything():
        with contextlib.suppress(Damaged):
            if kept.about().root == tree:
                kept.forget()
    state.forget(name)


def take_over(name: str, groups: list[int], output: str = "") -> CheckpointDir:
    """Take the job over and return its new checkpoint directory.  The caller must have stored the takeover in its claims.

    ``groups`` are the groups that its deputy may have here; ``output`` is as in :class:`mig.guard.state.Taken`.  Blocks; raises
    :class:`MigError`.
    """
    kept, here = state.job(name), CheckpointDir(DIRECTORY / name)
    with open(kept.directory / state.LOCK, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # a checkpoint may still be coming, until its connection is given up
        return _over(name, kept, here, groups, output)


def _over(name: str, kept: CheckpointDir, here: CheckpointDir, groups: list[int], output: str) -> CheckpointDir:
    store = Replica(kept.directory / "files")
    whole = [n for n in kept.numbers() if n == store.mark or strictfs.exists(store.directory / str(n))]
    if not whole and not here.numbers():
        raise MoveFailed(f"the replica of job {name} is incomplete", reasons=["its files and its memory do not belong together"])
    tree = state.tree(name)
    if whole:
        store.commit(whole[-1])
        store.lay_out(tree)
        here.undo.mkdir(mode=0o700, parents=True, exist_ok=True)
        here.record_shutdown()
        Generation(str(here.undo), whole[-1]).close()  # nothing was changed since
        kept.memory(whole[-1]).parent.rename(here.directory / str(whole[-1]))
    mark = store.mark
    kept.drop(kept.numbers())
    about = kept.about()
    about.root, about.guarded, about.groups = str(tree), {}, groups
    here.note(about)
    state.note_taken(name, state.Taken(-1 if mark is None else mark, output))
    return here
