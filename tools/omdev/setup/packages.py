"""The Debian packages that a clone needs, grouped by task."""

from __future__ import annotations

import importlib.util

from omtools.setup.base import SetupError
from omtools.setup.debian import COMPILE, RUN, Signs
from omtools.setup.system_python import VERSION

_SERVICE: Signs = {"keepalived": "keepalived", "nftables": "nft"}  # without a configuration file, keepalived's unit does not start
GROUPS: dict[str, Signs] = {
    "clone": {
        **COMPILE,
        **RUN,
        "git": "git",
        "parallel": "parallel",
        "xz-utils": "xz",
        # Debian splits it off, and without it there is no venv with pip
        **({} if importlib.util.find_spec("ensurepip") else {f"python{VERSION}-venv": ""}),
    },
    "demo": {"povray": "povray", "povray-includes": "", "povray-examples": ""},
    "bench": {**_SERVICE, "runc": "runc", "sshfs": "sshfs", "g++": "g++", "python3-numpy": ""},
    # what only tests of logins, and those with a kernel of their own, need is unpacked, not installed: omdev.setup.unpacked
    "test": {
        "zsh": "zsh",
        "login": "login",
        "passwd": "useradd",
        "bubblewrap": "bwrap",
        "fish": "fish",
        "fakeroot": "fakeroot-tcp",
        "groff": "groff",
        "nftables": "nft",
        # a node of the lab is booted by it; on a machine that has another pid 1 it lies there unused
        "systemd": "/usr/lib/systemd/systemd",
        "dbus": "dbus-daemon",
        "libpam-systemd": "",
        "python3": "/usr/bin/python3",  # runs the tests' jobs
    },
    # only `make test PART=thorough` needs these; Cockpit is unpacked by omtools.setup.cockpit
    "thorough": {
        "chromium-headless-shell": "chromium-headless-shell", **_SERVICE, "fuse3": "fusermount3", "dnsmasq-base": "dnsmasq",
        "bindfs": "bindfs", "ntfs-3g": "lowntfs-3g", "bear": "bear",
    },
    # the tests on virtual machines; qemu comes by omdev.setup.emulator
    "machines": {
        "mmdebstrap": "mmdebstrap", "e2fsprogs": "mke2fs", "openssh-client": "ssh", "dnsmasq-base": "dnsmasq",
        "squashfs-tools": "mksquashfs", "ovmf": "",
    },
    "soak": {
        "default-jdk-headless": "javac", "ffmpeg": "ffmpeg", "povray": "povray", "redis-tools": "redis-check-rdb", "xvfb": "Xvfb",
        "lammps": "lmp", "openmpi-bin": "mpirun", "python3-joblib": "", "python3-sklearn": "", "prodigal": "prodigal", "sqlite3": "sqlite3",
        "sshfs": "sshfs", "g++": "g++", "python3-numpy": "", **_SERVICE,  # the benchmark's quick round
        "sudo": "sudo", "patchelf": "patchelf",  # HTCondor's hooks, and omdev.setup.condor
        # what the Debian package of version 0.1.0 depends on, which is upgraded in a node
        **{f"python3-{name}": "" for name in ("lz4", "msgpack", "protobuf", "psutil", "nacl", "zmq", "xxhash", "zstandard")},
        "python3-prometheus-client": "",
    },
}  # fmt: skip


def of(groups: list[str]) -> Signs:
    """The packages of these groups; raises :class:`SetupError` for a group that does not exist."""
    if unknown := [g for g in groups if g not in GROUPS]:
        raise SetupError(f"no such group of packages: {', '.join(unknown)}", f"known: {', '.join(GROUPS)}")
    return {name: sign for g in groups for name, sign in GROUPS[g].items()}
