"""The log of a job's reads reaches the disk by itself, long before the kernel would write it."""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
from pathlib import Path

import pytest

from mig.checkpoints.files import accesses
from mig.checkpoints.files.entry import Entry
from mig.homefs.guest import Guest
from mig.kernel import libc
from tests.support.kernel.homefs_host import Home, Host, home, host
from tests.support.kernel.squashed import private_mounts
from tests.support.kernel.weak_disk import WeakDisk, mount
from tests.support.waiting import until

__all__ = ["home", "host"]


@pytest.mark.thorough
def test_it_survives_a_power_failure(tmp_path: Path) -> None:
    image, place, own = (str(tmp_path / name) for name in ("image", "place", "disk"))
    with private_mounts(), contextlib.ExitStack() as stack:
        libc.mount("tmpfs", str(tmp_path), "tmpfs", 0, "")
        os.mkdir(place)
        os.mkdir(own)
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-J", "size=4", image, "32M"], check=True, stdout=subprocess.DEVNULL)
        with contextlib.closing(WeakDisk(image, place, own)) as disk, contextlib.closing(accesses.Writer()) as log:
            log.open(Path(place, "accesses"), 1)
            log.add("read", Entry.of(b"/input", os.stat(image)).to_map())
            until(lambda: all(t.name != "read log" for t in threading.enumerate()), "the writer is idle")
            disk.lose_power(1, "left")
            disk.release_flushes()
        mount(str(tmp_path / "left"), place)
        stack.callback(subprocess.run, ["umount", place], check=True)
        assert [e.path for e in accesses.since(Path(place, "accesses"), 1).read] == [b"/input"]


def test_a_path_that_is_too_long_to_log_fails_no_request(home: Home, host: Host, tmp_path: Path) -> None:
    descend = "for _ in range(21): os.makedirs('d' * 200, exist_ok=True); os.chdir('d' * 200)"
    home.run(f"{descend}\nopen('input', 'w').write('deep')")
    try:
        home.ask("guest", guest=Guest(privileged=True, uids=frozenset({0})).to_map())
        home.ask("track files", directory=str(tmp_path), number=1)
        assert host.run(f"{descend}\nos.mkdir('new'); os.listdir(); open('output', 'w').write('x'); say(open('input').read())") == "deep"
        assert accesses.since(tmp_path / "accesses", 1).is_incomplete
    finally:
        subprocess.run(["rm", "-rf", f"{home.here}/{'d' * 200}"], check=True)
