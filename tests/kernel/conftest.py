"""Fixtures of more than one file of this tier."""

from __future__ import annotations

import fcntl
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig import binaries, paths
from mig.homefs.client import pump


@pytest.fixture(scope="session")
def sanitized_libexec(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Runs that share their test files also share this build."""
    libexec = Path(os.environ.get("MIG_TEST_HEAP") or tmp_path_factory.getbasetemp(), "sanitized")
    libexec.mkdir(exist_ok=True)
    # -no-pie: gcc 12's runtime crashes at random where vm.mmap_rnd_bits is 32
    options = ["-O1", "-g", "-no-pie", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
    sources = [f for f in binaries.sources("relay") if f.suffix == ".c"]
    with open(libexec / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (libexec / pump.LIBRARY).is_symlink():
            subprocess.run(["gcc", *options, "-o", libexec / "relay", *sources, "-lssl", "-lcrypto"], check=True)
            (libexec / pump.LIBRARY).symlink_to(paths.libexec() / pump.LIBRARY)
    return libexec


@pytest.fixture
def relay_build(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Which relay is started (``tests.support.kernel.relays.both_builds``); a sanitizer's report fails the test."""
    build = getattr(request, "param", "installed")
    if build == "installed":
        yield build
        return
    monkeypatch.setenv("MIG_LIBEXEC", str(request.getfixturevalue("sanitized_libexec")))
    monkeypatch.setenv("ASAN_OPTIONS", "detect_leaks=0")  # LeakSanitizer needs ptrace, which the relay has given up
    output = request.getfixturevalue("capfd")
    yield build
    errors = output.readouterr().err
    assert "Sanitizer" not in errors and "runtime error" not in errors, errors
