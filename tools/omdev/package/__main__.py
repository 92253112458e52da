"""``python -m omdev.package [DIRECTORY]``: build the package into DIRECTORY (default: ``dist`` of the clone) and print its path."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

from omtools.setup.base import SetupError, run

from omdev.package import control, tree

ROOT = Path(__file__).resolve().parents[3]


def build(into: Path) -> Path:
    """Build the package and return its path; raise :class:`SetupError` if a tool is missing."""
    version, when = control.version(ROOT)
    os.environ["SOURCE_DATE_EPOCH"] = str(when)  # the same source and libraries give the same package
    into.mkdir(parents=True, exist_ok=True)
    file = into / f"{control.NAME}_{version}_amd64.deb"
    with tempfile.TemporaryDirectory(prefix="mig-deb-") as scratch:
        root = Path(scratch) / "root"
        tree.lay(ROOT, root, version)
        control.write(root, version)
        tree.settle(root)
        run(["dpkg-deb", "--root-owner-group", "-Zzstd", "-z9", "--build", root, file], hint="it is built on Debian or Ubuntu")
    return file


def main(argv: list[str]) -> int:
    """Build the package; on failure print the cause and return 1."""
    try:
        print(build(Path(argv[0]) if argv else ROOT / "dist"))
    except SetupError as e:
        print(f"deb: {e}" + (f"\n  ({e.hint})" if e.hint else ""), file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
