"""Lays out the package's files in a staging directory."""

from __future__ import annotations

import gzip
import re
import shutil
import tomllib
from pathlib import Path

from omdiscd.service import SLEEP_UNIT, UNIT
from omtools.setup import helpers, isolation, starter, system_python
from omtools.web import install

from mig.config_file import commented
from omdev import share_files
from omdev.package import control, environment


def lay(source: Path, root: Path, version: str) -> None:
    """Stage all files except ``DEBIAN`` below ``root``, from the clone at ``source``."""
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    environment.lay(source, root, project, version)
    for name, start in project["scripts"].items():
        module, function = start.split(":")
        _write(root / "usr/bin" / name, system_python.SCRIPT.format(module=module, function=function), 0o755)
    _helpers(root / "usr/libexec/mig")
    starter.put(root / "usr/bin", root / "usr/libexec/mig")
    isolation.isolate(root / "usr/bin", root / "usr/libexec/mig", b"-Es")  # nor the user's site-packages
    _share(source, root / "usr/share", version)
    install.write(root / "usr/share/cockpit" / install.NAME, system_python.PYTHON)
    _units(root / "usr/lib/systemd/system")
    _write(root / "etc/mig/omdiscd.toml", commented())


def _write(file: Path, text: str, mode: int = 0o644) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding="utf-8")
    file.chmod(mode)


def _helpers(into: Path) -> None:
    """Stage the compiled helpers without their build records, since a package installation never recompiles them."""
    helpers.build(into)
    shutil.rmtree(into / "built")


def _units(into: Path) -> None:
    """Stage omdiscd's service, the unit for a suspend, and those that check CRIU after a kernel change and keep it updated."""
    for name, template in (("omdiscd.service", UNIT), ("omdiscd-sleep.service", SLEEP_UNIT)):
        _write(into / name, re.sub(r"\A#.*\n", "", template.format(program="/usr/bin/omdiscd", directory="/usr/bin")))
    (into / "sleep.target.wants").mkdir()
    (into / "sleep.target.wants/omdiscd-sleep.service").symlink_to("../omdiscd-sleep.service")
    wanted = ("omdiscd-criu.service", "omdiscd-criu-update.timer")
    for name in (*wanted, "omdiscd-criu-update.service"):
        shutil.copyfile(control.SCRIPTS / name, into / name)
    (into / "omdiscd.service.wants").mkdir()
    for name in wanted:
        (into / "omdiscd.service.wants" / name).symlink_to(f"../{name}")


def _share(source: Path, share: Path, version: str) -> None:
    share_files.write(source / "docs" / "man", share, f"{control.NAME} {version}")
    (share / "zsh/site-functions").rename(share / "zsh/vendor-completions")  # where Debian's zsh looks for those of packages
    for page in share.glob("man/man*/*"):
        _compress(page)
    doc = share / "doc" / control.NAME
    doc.mkdir(parents=True)
    for page in sorted((source / "docs").glob("*.md")):
        shutil.copyfile(page, doc / page.name)
    for folder in ("internals", "pictures"):
        shutil.copytree(source / "docs" / folder, doc / folder, copy_function=shutil.copyfile)
    shutil.copyfile(source / "CHANGELOG.md", doc / "changelog")
    _compress(doc / "changelog")
    shutil.copyfile(control.SCRIPTS / "copyright", doc / "copyright")
    (share / "pam-configs").mkdir()
    shutil.copyfile(control.SCRIPTS / "pam-config", share / "pam-configs" / control.NAME)


def _compress(file: Path) -> None:
    file.with_name(f"{file.name}.gz").write_bytes(gzip.compress(file.read_bytes(), 9, mtime=0))
    file.unlink()


def settle(root: Path) -> None:
    """Normalize file modes to Debian's, regardless of the umask and the clone."""
    for path in (root, *root.rglob("*")):
        path.chmod(0o755 if path.is_dir() or path.stat().st_mode & 0o100 else 0o644)
