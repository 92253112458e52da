"""Which directories that a job has not used are replicated to its guard."""

from __future__ import annotations

from pathlib import Path

from mig.guard.files import scan


def key(path: Path) -> tuple[int, int]:
    return path.stat().st_dev, path.stat().st_ino


def test_a_wide_tree_of_libraries_leaves_room_for_a_deep_one_of_modules(tmp_path: Path, monkeypatch) -> None:
    """One package with a library in /usr/lib makes all that is below count as modules."""
    monkeypatch.setitem(scan.BESIDE, True, 100)
    wide, deep = tmp_path / "lib", tmp_path / "python"
    for n in range(200):
        (wide / f"package{n // 10}" / f"part{n}").mkdir(parents=True)
    (cache := deep / "compression" / "_common" / "__pycache__").mkdir(parents=True)
    for file in (wide / "libR.so", deep / "os.py", module := cache / "streams.pyc"):
        file.write_text("code")
    scanner = scan.Scanner(str(tmp_path), {key(tmp_path), key(wide), key(deep)})
    scanner.scan([(scanner.seen.root, bytes(tmp_path))])
    used = len(scanner.seen.facts)
    scanner.scan_unused()
    assert key(module) in scanner.seen.parts and 100 <= len(scanner.seen.facts) - used <= 110
