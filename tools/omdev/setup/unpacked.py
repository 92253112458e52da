"""Packages that only tests use: unpacked beside the virtual environment, not installed.

Installing openssh-server would start an sshd on the machine.
"""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass

from omtools.setup import debian
from omtools.setup.base import put_stamp, stamped

from omdev.setup.clone import STAMPS, VENV

_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SYSTEM_PYTHON = os.path.basename(os.path.realpath("/usr/bin/python3"))
"""The distribution's Python, such as ``python3.11``, which runs the tests' jobs."""


@dataclass(frozen=True)
class Tree:
    """A set of packages that is unpacked into ``.venv/NAME``. The directory stays empty if the machine has them installed."""

    name: str
    packages: tuple[str, ...]
    programs: tuple[str, ...]
    """Programs whose presence shows that the packages are installed; if there are none, apt is asked."""
    users: str
    group: str = "test"
    """The group of :mod:`omdev.setup.packages` with which the tree is fetched."""


TREES = (
    *(
        Tree("logins", ("openssh-server", "openssh-client", "pamtester"), ("sshd", "ssh", "ssh-keygen", "pamtester"), users, group)
        for group, users in (("test", "the tests of logins"), ("bench", "the benchmark"), ("soak", "the benchmark"))
    ),
    Tree("prometheus", ("prometheus",), ("prometheus", "promtool"), "the tests of metrics", "thorough"),
    *(Tree("haproxy", ("haproxy",), ("haproxy",), "the benchmark", group) for group in ("bench", "soak")),
    Tree("sssd", ("sssd-proxy", "libnss-sss", "libnss-extrausers", "nscd"), (), "the tests of name services", "thorough"),
    Tree("uml", ("user-mode-linux",), ("linux.uml",), "tests that need a kernel of their own"),
    Tree("slurm", ("slurmctld", "slurmd", "slurm-client", "munge"), (), "the tests with Slurm"),
    Tree(
        "servers", ("nginx", "postgresql", "python3-psycopg2", "rsync", "curl", "wget", "openmpi-bin", "python3-mpi4py"), (),
        "the tests of real servers and clients", "soak",
    ),
    Tree("cpython", (f"lib{SYSTEM_PYTHON}-testsuite",), (), "CPython's own tests", "soak"),
)  # fmt: skip


def fetch(groups: list[str]) -> None:
    """Download and unpack what is missing, with the libraries that are missing too."""
    for tree in TREES:
        if tree.group in groups:
            _fetch(tree)


def _fetch(tree: Tree) -> None:
    root, packages = VENV / tree.name, " ".join(tree.packages)
    if stamped(STAMPS / tree.name, packages) and root.is_dir():
        return
    if not tree.programs or any(shutil.which(p, path=_PATH) is None for p in tree.programs):
        debian.unpack(tree.packages, root, tree.users)
    else:
        shutil.rmtree(root, ignore_errors=True)
        root.mkdir()
    put_stamp(STAMPS / tree.name, packages)
