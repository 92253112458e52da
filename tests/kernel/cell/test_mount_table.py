"""A program that looks for mounts is told from one whose runtime reads the mount table routinely."""

from __future__ import annotations

import contextlib
import subprocess
from pathlib import Path

import pytest

from mig.cell.resources.mount_table import MountTableReads
from mig.cell.resources.proc_opens import ProcOpens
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


def detector(group: Path) -> MountTableReads:
    return MountTableReads(group, ProcOpens(print))


def command(group: Path, script: str) -> list[str]:
    return ["sh", "-ec", f"echo $$ > {group}/cgroup.procs; {script}"]


def test_only_programs_that_look_for_mounts_are_detected(group: Path) -> None:
    with contextlib.closing(detector(group)):  # keeps the tracepoint registered, which is faster
        for script in [*READERS, *OTHERS]:
            with contextlib.closing(detector(group)) as reads:
                subprocess.run(command(group, script), stdout=subprocess.DEVNULL, check=True)
                assert reads.read() == (script in READERS), script


@pytest.mark.parametrize(
    ("calls", "is_detected"),
    [
        ("probe(b'/selinux'); os.open('/proc/self/mounts', 0)", True),
        ("probe(b'/sys/fs/selinux'); probe(b'/selinux'); c.fopen(b'/proc/mounts', b'r')", True),
        ("probe(b'/selinux'); c.fopen(b'/proc/mounts', b'r')", False),
    ],
)
def test_a_probe_counts_although_its_path_is_on_an_unmapped_page(group: Path, calls: str, is_detected: bool) -> None:
    code = f"""import ctypes, mmap, os
c = ctypes.CDLL(None)
def probe(path):
    os.write(fd := os.memfd_create('path'), path)
    c.statfs((ctypes.c_char * 1).from_buffer(mmap.mmap(fd, 0)), ctypes.create_string_buffer(256))
{calls}"""
    with contextlib.closing(detector(group)) as reads:
        subprocess.run(command(group, f'/usr/bin/python3 -Sc "{code}"'), check=True)
        assert reads.read() == is_detected


def test_hwloc_is_recognized_by_its_directory_descriptor(group: Path) -> None:
    code = "import os; os.open('/proc/cpuinfo', 0, dir_fd=-1); os.open('/proc/self/mounts', 0)"
    with contextlib.closing(detector(group)) as reads:
        subprocess.run(command(group, f'/usr/bin/python3 -Sc "{code}"'), check=True)
        assert not reads.read()


@pytest.mark.parametrize(
    ("calls", "is_detected"),
    [
        ("c.prctl(15, b'blender'); c.setmntent(b'/etc/mtab', b'r')", False),
        ("c.prctl(15, b'blender'); c.fopen(b'/proc/self/mountinfo', b'r')", True),
        ("c.fopen(b'/usr/lib/dotnet/libcoreclr.so', b'r'); c.fopen(b'/proc/self/mountinfo', b'r')", False),
    ],
)
def test_the_routine_reads_of_blender_and_dotnet_are_exempt(group: Path, calls: str, is_detected: bool) -> None:
    with contextlib.closing(detector(group)) as reads:
        subprocess.run(command(group, f'/usr/bin/python3 -Sc "import ctypes; c = ctypes.CDLL(None); {calls}"'), check=True)
        assert reads.read() == is_detected


def test_a_reader_is_detected_while_it_runs(group: Path) -> None:
    script = ": < /proc/mounts; read line"
    with contextlib.closing(detector(group)) as reads, subprocess.Popen(command(group, script), stdin=subprocess.PIPE):
        until(reads.read, what="its read is detected")


def test_setmntent_is_detected_unless_libselinux_opens_the_table_alike(group: Path) -> None:
    code = "import ctypes; c = ctypes.CDLL(None); c.prctl(15, b'a.out'); c.setmntent(b'/proc/mounts', b'r')"
    with contextlib.closing(detector(group)) as reads:
        subprocess.run(command(group, f'/usr/bin/python3 -Sc "{code}"'), check=True)
        assert reads.read() == ("selinuxfs" not in Path("/proc/filesystems").read_text())
