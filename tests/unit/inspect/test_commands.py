"""Which command lines say that a program compares device numbers."""

from __future__ import annotations

import pytest

from mig.inspect import commands


@pytest.mark.parametrize(
    ("line", "compares", "stays"),
    [
        ("tar --one-file-system -cf - data", True, True),
        ("/bin/rm -rf --one-file data", True, True),
        ("find . -mount -type f", True, True),
        ("find . -xdev", True, True),
        ("cp -ax a b", True, True),
        ("rsync -avx a b", True, True),
        ("du -shx", True, True),
        ("rg --one-file-system word", True, True),
        ("/usr/bin/python3 /usr/bin/borg create -x repo::a /", True, True),
        ("python3.11 -s -m borg create -sx repo::a /", True, True),
        ("/usr/bin/python3 /usr/bin/duplicity --exclude-other-filesystems / file:///b", True, True),
        ("rclone sync -x / remote:", True, True),
        ("pax -wX /", True, True),
        ("fdfind --mount name", True, True),
        ("ag --one-device word", True, True),
        ("clamscan -r --cross-fs=no /", True, True),
        ("python3 train.py --one-device", False, False),
        ("python3 -x /usr/bin/borg create repo::a /", False, False),
        ("python3 -m pytest -x", False, False),
        ("python3 job.py du -x", False, False),
        ("python3 -c du -x", False, False),
        ("python3", False, False),
        ("docker run --mount type=tmpfs,dst=/t image", False, False),
        ("pax -w -x ustar /", True, False),
        ("tar -xf a.tar", True, False),
        ("cp -a a b", True, False),
        ("rsync -aH a b", True, False),
        ("tail -F log", True, False),
        ("rsync -av --exclude=x a b", False, False),
        ("cp -- -x b", False, False),
        ("tail -f log", False, False),
        ("bash -x script", False, False),
        ("", False, False),
    ],
)
def test_a_command_line(line: str, compares: bool, stays: bool) -> None:
    assert (commands.compares_devices(line.split()), commands.stays_on_one_filesystem(line.split())) == (compares, stays)


@pytest.mark.parametrize("line", ["tar -c /mnt/disk", "tar -C /mnt -c disk", "tar --directory=/mnt -c disk", "tar -C/mnt/disk -c ."])
def test_where_a_program_starts(line: str) -> None:
    assert "/mnt/disk" in commands.operands(line.split())
