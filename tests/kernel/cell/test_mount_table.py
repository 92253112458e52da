"""A program that looks for mounts is told from one whose runtime reads the mount table routinely."""

from __future__ import annotations

import contextlib
import subprocess
from pathlib import Path

from mig.cell.resources.mount_table import MountTableReads
from tests.support.traced_cgroup import group
from tests.support.waiting import until

__all__ = ["group"]  # fixtures

RUNTIME = "cat /proc/self/mountinfo /proc/self/cgroup"
CALLBACK = "import ctypes; ctypes.CFUNCTYPE(None)(print)"  # as scikit-learn and PyTorch make one
READERS = [
    "df /", "mount", "findmnt", "mountpoint /", "find / -maxdepth 0 -fstype nfs", "stat -c %m /", "grep / /proc/mounts", "cat /etc/mtab",
    "python3 -Sc \"import os; open(os.path.realpath('/etc/mtab'))\"",  # as psutil does
    f"{RUNTIME}; df /; {RUNTIME}", "sed q /proc/mounts", f"python3 -Sc \"{CALLBACK}; open('/proc/self/mounts')\"",
]  # fmt: skip
OTHERS = ["ls -l /etc/mtab", "find /etc/apt", "tar c -C /etc apt", "git --version", "python3 -Sc ''", RUNTIME, f"python3 -Sc '{CALLBACK}'"]


def command(group: Path, script: str) -> list[str]:
    return ["sh", "-ec", f"echo $$ > {group}/cgroup.procs; {script}"]


def test_only_programs_that_look_for_mounts_are_detected(group: Path) -> None:
    with contextlib.closing(MountTableReads(group)):  # keeps the tracepoint registered, which is faster
        for script in [*READERS, *OTHERS]:
            with contextlib.closing(MountTableReads(group)) as reads:
                subprocess.run(command(group, script), stdout=subprocess.DEVNULL, check=True)
                assert reads.read() == (script in READERS), script


def test_a_reader_is_detected_while_it_runs(group: Path) -> None:
    script = ": < /proc/mounts; read line"
    with contextlib.closing(MountTableReads(group)) as reads, subprocess.Popen(command(group, script), stdin=subprocess.PIPE):
        until(reads.read, what="its read is detected")


def test_setmntent_is_detected_unless_libselinux_opens_the_table_alike(group: Path) -> None:
    code = "import ctypes; c = ctypes.CDLL(None); c.prctl(15, b'a.out'); c.setmntent(b'/proc/mounts', b'r')"
    with contextlib.closing(MountTableReads(group)) as reads:
        subprocess.run(command(group, f'python3 -Sc "{code}"'), check=True)
        assert reads.read() == ("selinuxfs" not in Path("/proc/filesystems").read_text())
