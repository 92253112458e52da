"""A running program whose names change is not taken for overwritten."""

import os
from pathlib import Path

from mig.homefs.coherence.file_state import FileState
from mig.homefs.special.programs import RunningPrograms
from tests.support.waiting import until


def test_only_an_unexplained_ctime_gives_a_warning(tmp_path: Path) -> None:
    warnings, use = list[str](), FileState((1, 2))
    programs = RunningPrograms(lambda _, then: then(True), lambda text, **_: warnings.append(text))
    (program := tmp_path / "program").touch(0o755)
    use.knowable, link = False, tmp_path / "link"
    with program.open() as f:
        programs.opened(use, f.fileno())
        for change in (lambda: os.link(program, link), program.unlink, lambda: os.utime(link, ns=(0, link.stat().st_mtime_ns))):
            assert not warnings
            until(lambda: os.utime(tmp_path) or tmp_path.stat().st_ctime_ns > os.fstat(f.fileno()).st_ctime_ns)
            change()
            programs.check(use, f.fileno())
    assert "may have been overwritten" in warnings[0]
