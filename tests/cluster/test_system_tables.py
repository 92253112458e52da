"""A guest that looks at mounts, interfaces or routes sees home's, or gets a warning."""

from __future__ import annotations

from typing import Any

import pytest

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(("script", "warnings"), [("df /tmp", 1), ("ls -l /etc/mtab; find /etc/apt", 0)])
def test_a_look_at_the_mount_table_is_reported(lab: Any, script: str, warnings: int) -> None:
    said = lab.run("n1", ["mosrun", "-N", "n2", "sh", "-c", script], 1000, check=True)
    assert said.stderr.count("has read the mount table on n2") == warnings, said


UNMAPPED = """
import ctypes, mmap, os, sys, time
os.write(fd := os.memfd_create("path"), sys.argv[1].encode())
assert ctypes.CDLL(None).open((ctypes.c_char * 1).from_buffer(mmap.mmap(fd, 0)), 0) >= 0
time.sleep(float(sys.argv[2]))
"""


@pytest.mark.parametrize(
    ("path", "seconds", "warning"),
    [
        ("/proc/locks", 0, "has listed the file locks"), ("/proc/net/tcp", 0, "has listed the file locks or sockets"),
        ("/proc/net/arp", 0, "interfaces or routes"), ("/etc/mtab", 0, "has read the mount table"),
        ("/proc/self/mountinfo", 2, "has read the mount table"), ("/proc/self/maps", 0, ""),
    ],
)  # fmt: skip
def test_a_table_whose_path_is_on_an_unmapped_page_is_reported(lab: Any, path: str, seconds: int, warning: str) -> None:
    said = lab.run("n1", ["mosrun", "-N", "n2", "/usr/bin/python3", "-Sc", UNMAPPED, path, str(seconds)], 1000, check=True)
    assert warning in said.stderr and said.stderr.count(" on n2") == bool(warning), said


@pytest.mark.parametrize(("path", "warning"), [("net/tcp", "locks or sockets on n2"), ("./mounts", "has read the mount table on n2")])
def test_so_is_one_with_a_relative_path(lab: Any, path: str, warning: str) -> None:
    code = f"import os; os.open('{path}', 0, dir_fd=os.open('/proc/self', 0))"
    assert warning in lab.run("n1", ["mosrun", "-N", "n2", "/usr/bin/python3", "-Sc", code], 1000, check=True).stderr


@pytest.mark.parametrize(("then", "warnings"), [("true", 0), ("df /tmp", 1)])
def test_a_checkpoint_neither_counts_as_a_read_nor_hides_one(lab: Any, then: str, warnings: int) -> None:
    script = f"""
        cd "$(mktemp -d)"; trap 'rm -r "$PWD"' EXIT
        mosrun -N n2 sh -c 'touch ready; until [ -e saved ]; do :; done; exec {then}' &
        until [ -e ready ]; do sleep 0.05; done
        migrate --checkpoint $!; touch saved; wait $!
    """
    said = lab.run("n1", ["bash", "-ec", script], 1000, check=True)
    assert said.stderr.count("has read the mount table on n2") == warnings, said


MPI = """
import ctypes, os, time
mpi = ctypes.CDLL("libmpi.so.40", os.RTLD_GLOBAL)
assert mpi.MPI_T_init_thread(0, ctypes.byref(ctypes.c_int())) == 0  # reads the configuration
open("ready", "x").close()
while not os.path.exists("go"):
    time.sleep(0.05)
assert mpi.MPI_Init(None, None) == mpi.MPI_Finalize() == 0
"""


@pytest.mark.long
@pytest.mark.parametrize(("then", "warnings"), [("true", 0), ("df /tmp", 1)])
def test_open_mpi_is_recognized_if_it_moves_during_its_start(lab: Any, then: str, warnings: int) -> None:
    script = f"""
        cd "$(mktemp -d)"; trap 'rm -r "$PWD"' EXIT
        HOME=$PWD sh -ec '/usr/bin/python3 -Sc "$0"; {then}' "$0" &
        until [ -e ready ]; do sleep 0.05; done
        migrate $! n2; touch go; wait $!
    """
    said = lab.run("n1", ["bash", "-ec", script, MPI], 1000, check=True)
    assert said.stderr.count("has read the mount table on n2") == warnings, said


def test_routes_and_mac_address_are_those_of_home(lab: Any) -> None:
    command = ["sh", "-c", "ip route; ip link | grep -o 'ether [^ ]*'; python3 -Sc 'import uuid; print(uuid.getnode())'"]
    said = lab.run("n1", ["mosrun", "-N", "n2", *command], 1000, check=True)
    assert (said.stdout, said.stderr) == (lab.run("n1", command, 1000, check=True).stdout, "")


@pytest.mark.parametrize("command", ["ip route get 127.0.0.1", "cat /proc/net/ipv6_route", "cat /proc/self/net/arp"])
def test_a_look_at_the_cell_s_own_tables_is_reported(lab: Any, command: str) -> None:
    assert "interfaces or routes on n2" in lab.run("n1", f"mosrun -N n2 {command}", 1000, check=True).stderr


def test_so_is_a_list_of_routes_if_home_has_a_second_interface(lab: Any) -> None:
    lab.run("n1", "ip tuntap add second mode tap && ip addr add 192.0.2.1/24 dev second && ip link set second up", check=True)
    try:
        lab.wait_for(lambda: "interfaces or routes on n2" in lab.run("n1", "mosrun -N n2 ip route", 1000).stderr, what="it is warned")
    finally:
        lab.run("n1", "ip link del second", check=True)
