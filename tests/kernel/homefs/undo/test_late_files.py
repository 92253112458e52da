"""Files that others add to a job's temporary directories after its checkpoint are known after a boot has removed them."""

import tempfile
from pathlib import Path

import msgpack

from mig.checkpoints.disk import About, CheckpointDir, State
from mig.checkpoints.files import ACCESSES, outdated
from mig.checkpoints.files.entry import USED, Entry
from mig.model import ProcessFacts


def test_only_the_files_of_others_have_vanished(tmp_path: Path) -> None:
    (kept := CheckpointDir(tmp_path / "job")).open(About(7, 1, "", "job", 0, 0))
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
