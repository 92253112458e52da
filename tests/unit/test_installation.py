"""What is typed to mend an installation, by its kind."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from mig import binaries, installation, paths
from mig.errors import MigError
from mig.trust import store

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("prefix", "modules", "kind"),
    [
        ("/usr", "/usr/lib/mig/lib/python3.14/site-packages", "package"),
        ("/usr/local", "/usr/local/lib/python3.14/dist-packages", "python"),
        ("/opt/mig", "/opt/mig/lib/python3.14/site-packages", "python"),
        (f"{ROOT}/.venv", f"{ROOT}", "clone"),
        (f"{ROOT}/.venv", f"{ROOT}/.venv/lib/python3.14/site-packages", "clone"),
        ("/home/ann/.venv", "/home/ann/.venv/lib/python3.14/site-packages", "python"),
    ],
)
def test_kinds(prefix: str, modules: str, kind: str) -> None:
    assert installation.kind(Path(prefix), Path(modules)) == kind


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An installation by pip below a prefix that has a blank in its name."""
    prefix = tmp_path / "an environment"
    (prefix / "bin").mkdir(parents=True)
    mosctl = prefix / "bin" / "mosctl"
    mosctl.write_text('#!/bin/sh\necho typed: "$@"\n')
    mosctl.chmod(0o755)
    monkeypatch.setattr(paths, "MODULES", prefix / "lib" / "python3.14" / "site-packages")
    return prefix


def test_helpers_lie_below_the_prefix(elsewhere: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MIG_LIBEXEC", raising=False)
    assert paths.libexec() == elsewhere / "libexec" / "mig"
    monkeypatch.setenv("MIG_LIBEXEC", "/opt/helpers")
    assert paths.libexec() == Path("/opt/helpers")


def test_the_command_of_a_remedy_can_be_typed(elsewhere: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where the environment is not on PATH."""
    for lacks in ("helpers", "criu"):
        words = installation.remedy(lacks)  # type: ignore[arg-type]
        command = words.split("`")[1]
        said = subprocess.run(["sh", "-c", command], capture_output=True, text=True, env={"PATH": "/usr/bin:/bin"}).stdout
        assert said == "typed: setup\n", words
    monkeypatch.setattr(installation, "_DEFAULT_PATH", str(elsewhere / "bin"))
    assert installation.remedy("criu") == "run `mosctl setup`"


def test_a_package_brings_its_helpers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "MODULES", Path("/usr/lib/mig/lib/python3.14/site-packages"))
    assert paths.prefix() == Path("/usr")
    assert installation.remedy("helpers") == "run `apt-get install --reinstall openmosix-userspace`"


def test_helpers_of_another_version_are_found_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MIG_LIBEXEC", str(tmp_path))
    assert "is missing" in binaries.problem("relay")
    (tmp_path / "relay").symlink_to(sys.executable)
    assert binaries.problem("relay") == ""  # of a package, which brings both
    record = binaries.record(tmp_path, "relay")
    record.parent.mkdir()
    record.write_text(f"{binaries.version('relay')} -O2")
    assert binaries.problem("relay") == ""
    record.write_text(f"{binaries.version('deputy')} -O2")
    assert "another version" in binaries.problem("relay")


def test_all_sources_of_helpers_are_there() -> None:
    for name in binaries.SOURCES:
        assert all(f.is_file() for f in binaries.sources(name))
    known = {f for name in binaries.SOURCES for f in binaries.sources(name)}
    assert known == {f for kind in ("*.c", "*.h") for f in (ROOT / "mig").rglob(kind)}


def test_a_node_without_its_relay_names_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MIG_LIBEXEC", str(tmp_path))
    monkeypatch.setattr(paths, "TRUST", tmp_path / "trust")
    with pytest.raises(MigError, match=f"cannot speak with others: {tmp_path}/relay is missing") as e:
        store.make_identity()
    assert e.value.hint == installation.remedy("helpers")
