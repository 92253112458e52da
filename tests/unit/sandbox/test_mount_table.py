"""Which views one FUSE mount and a cell's /proc can reproduce."""

from __future__ import annotations

import pytest

from mig.sandbox import mount_table
from mig.sandbox.mount_table import Mount

ROOT = "1 0 8:1 / / ro - ext4 /dev/sda1 rw"
PROC = "9 1 0:5 / /proc rw - proc proc rw"


def table(*lines: str) -> list[Mount]:
    return mount_table.visible(mount_table.parse("\n".join(lines).encode()))


def test_a_covered_mount_is_not_visible() -> None:
    found = table(ROOT, "2 1 0:2 / /a/b rw - tmpfs x rw", "3 1 0:3 / /a rw - tmpfs x rw", "4 3 0:4 / /a rw - tmpfs x rw")
    assert [m.id for m in found] == [1, 4]


def test_a_chroot_begins_inside_a_mount() -> None:
    found = mount_table.below(table(ROOT, r"2 1 8:1 /usr /my\040jail/usr ro - ext4 x rw", PROC), "/my jail")
    assert {(m.where, m.source) for m in found} == {("/", "/my jail"), ("/usr", "/usr")}


@pytest.mark.parametrize(
    ("lines", "alias"),
    [
        (["2 1 8:1 /home/a /home/a rw - ext4 x rw"], None),
        (["2 1 8:1 /usr/lib /lib ro - ext4 x rw"], None),
        (["2 1 8:1 /home/a /out rw - ext4 x rw"], ("/home/a", "/out")),
        (["2 1 8:1 /home/a /out rw - ext4 x rw", "3 1 0:3 / /home rw - tmpfs x rw"], None),
        (["2 1 8:1 /home/a /in ro - ext4 x rw", "3 1 0:3 / /home/a/secret ro - tmpfs x rw"], ("/home/a", "/in")),
        (["2 1 8:1 /tmp/private/tmp /tmp rw - ext4 x rw"], None),
    ],
)
def test_only_an_alias_that_differs_is_a_conflict(lines: list[str], alias: tuple[str, str] | None) -> None:
    assert mount_table.conflicting_alias(table(ROOT, *lines)) == alias


@pytest.mark.parametrize(
    ("line", "what"),
    [
        ("2 9 0:5 /sys /proc/sys ro - proc proc rw", ""),
        ("2 9 0:6 /null /proc/kcore rw - devtmpfs x rw", ""),
        ("2 9 0:6 /null /proc/cpuinfo rw - devtmpfs x rw", "a mount over /proc/cpuinfo"),
        ("2 1 0:5 / /host/proc rw - proc proc rw", "a proc file system at /host/proc"),
        ("2 9 0:7 / /proc rw - proc proc rw,subset=pid", "a /proc that shows only processes"),
    ],
)
def test_a_cell_shows_no_more_of_proc_than_the_sandbox(line: str, what: str) -> None:
    assert mount_table.unlike_a_cell(table(ROOT, PROC, line)) == what
