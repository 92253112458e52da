"""Files that others add to a job's temporary directories after its checkpoint are known after a boot has removed them."""

import os
import stat
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgpack
import pytest

from mig import paths
from mig.agent.recovery.job_files import JobFiles
from mig.agent.resources.resources import Resources
from mig.checkpoints import disk
from mig.checkpoints.disk import About, CheckpointDir, State
from mig.checkpoints.files import ACCESSES, findings, outdated
from mig.checkpoints.files.entry import USED, Entry
from mig.criu import images
from mig.kernel import pidfd
from mig.model import ProcessFacts


def test_only_the_files_of_others_have_vanished(tmp_path: Path) -> None:
    (kept := CheckpointDir(tmp_path / "job")).open(About(7, 1, pidfd.boot_id(), "job", 0, 0))
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        top, facts = Path(name), ProcessFacts(7, 1, "", "job", 0, 0, 1, 7, 7, 0, 0, [7], [7])
        kept.begin(1, 0)
        kept.finish(1, State(facts, 5.0, "n2", files=[Entry.of(bytes(top), top.stat(), USED).to_map()]))
        (top / "late").touch()
        (top / "own").touch()
        records = ("moved", "taken"), ("named", "taken"), ("named", "own"), ("moved", "own")
        (kept.directory / ACCESSES).mkdir()
        (kept.directory / ACCESSES / "1").write_bytes(b"".join(msgpack.packb((what, bytes(top / file))) for what, file in records))
        outdated.Scanner(kept).scan()
    assert outdated.vanished(kept, 1, 5.0) == {bytes(top / "late"), bytes(top / "taken")}


def test_what_one_recovery_has_restored_and_another_job_has_deleted_stays_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The neighbour has finished before this job's turn.  A repeated recovery, in the same boot, still knows."""
    monkeypatch.setattr(paths, "RUN", tmp_path)
    monkeypatch.setattr(disk, "DIRECTORY", tmp_path / "checkpoints")
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        near, used = Path(name, "near"), Path(name, "used")
        links = [Entry(bytes(path), stat.S_IFLNK, 0, 1, 1, 1, 0, 0, USED * (path == used), target=b"x") for path in (near, used)]
        state = State(ProcessFacts(7, 1, "", "job", 0, 0, 1, 7, 7, 0, 0, [7], [7]), 5.0, "n2", files=[e.to_map() for e in links])

        def recover(job: str, *, booted: bool) -> JobFiles:
            if not (kept := CheckpointDir.named(job)).numbers():
                kept.open(About(7, 1, "", "job", 0, 0, began=len(job)))
                images.write_entries(kept.begin(1, 0) / "files.img", bytes(8), [])
                kept.finish(1, state)
            (files := JobFiles(kept, cast(Resources, SimpleNamespace(view=None)))).check(kept, 1, state, booted=booted)
            return files

        assert recover("neighbour", booted=True).doubts == []
        near.unlink()
        used.unlink()
        CheckpointDir.named("neighbour").forget()
        for booted in (True, False):
            files = recover("job", booted=booted)
            assert os.listdir(name) == ["used"] and bytes(near) in files.removed
            assert str(used) in "".join(findings.read(CheckpointDir.named("job")).warnings)
