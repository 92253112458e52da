"""Debian's Slurm in a lab of three nodes: n1 is the controller, and n2 and n3 run jobs. The settings are those of docs/slurm.md."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from mig.kernel import hierarchies
from mig.kernel.cgroup import Cgroup
from tests.support.lab.shared_directory import SHARED, share

UNPACKED = Path(sys.prefix, "slurm")
NODES = ("n1", "n2", "n3")
PAGE = Path(__file__).parents[3] / "docs" / "slurm.md"
CONFIGURATION = """
ClusterName=lab
SlurmctldHost=n1
SlurmUser=root
StateSaveLocation=/var/spool/slurmctld
SlurmdSpoolDir=/var/spool/slurmd
MailProg=/bin/true
MpiDefault=none
SelectType=select/cons_tres
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
MessageTimeout=100
BatchStartTimeout=180
KillWait=180
NodeName=n[2-3] CPUs=2 RealMemory=1000
PartitionName=low Nodes=n[2-3] PriorityTier=1 Default=YES
PartitionName=high Nodes=n[2-3] PriorityTier=2 PreemptMode=OFF
"""
PLAIN = "ProctrackType=proctrack/linuxproc\nTaskPlugin=task/none\nSelectTypeParameters=CR_CPU\n"
CONFINING = "ProctrackType=proctrack/cgroup\nTaskPlugin=task/cgroup\nSelectTypeParameters=CR_CPU_Memory\n"
CONTROLLERS = ("freezer", "memory")
# Slurm 22.05 exits on a machine with both versions of cgroups unless it is told which to use.
CGROUPS = "CgroupPlugin=cgroup/v1\nCgroupAutomount=no\nCgroupMountpoint=/run/cgroups\nConstrainRAMSpace=yes\n"
INSTALL = f"""set -e
for d in usr lib; do [ ! -d {UNPACKED}/$d ] || cp -rsn {UNPACKED}/$d/. /$d/; done
for name in slurmctld slurmd slurmstepd; do ln -sf $name-wlm /usr/sbin/$name; done
ln -sf {sys.prefix}/bin/mosbatch {sys.prefix}/bin/mosctl {sys.prefix}/bin/mosrun /usr/bin/
getent passwd 1000 >/dev/null || useradd -u 1000 -M user
for d in /etc/munge /run/munge /var/lib/munge /var/log/munge /etc/slurm /var/spool/slurmd /var/spool/slurmctld; do
    rm -rf $d; mkdir -m 755 $d
done
"""


def documented(first_word: str, page: Path = PAGE) -> str:
    """Return the block of the manual's ``page`` that begins with ``first_word``."""
    (block,) = [b for b in re.findall(r"^```\w*\n(.*?)^```", page.read_text(), re.M | re.S) if b.startswith(first_word)]
    return str(block)


@contextlib.contextmanager
def own_cgroups(lab: Any) -> Iterator[None]:
    """Mount the v1 hierarchies in the nodes, and give each Slurm a group of its own as its root. The nodes are killed at the end."""
    groups = [hierarchies.find(hierarchies.of(), c) for c in CONTROLLERS]
    assert all(groups), "this test needs a machine with cgroup v1"
    try:
        for node, c in itertools.product(NODES, CONTROLLERS):
            top, own = f"/sys/fs/cgroup/{c}", f"/sys/fs/cgroup/{c}/{lab.name}-{node}"
            lab.run(node, f"mkdir -p {top} /run/cgroups/{c} && mount -t cgroup -o {c} cgroup {top}", check=True)
            lab.run(node, f"mkdir {own} && mount --bind {own} /run/cgroups/{c}", check=True)
        yield
    finally:
        for node in NODES:
            lab.kill(node)
        for node, group in itertools.product(NODES, filter(None, groups)):
            if (own_group := Cgroup(group.path / f"{lab.name}-{node}")).exists():
                own_group.remove()


class Slurm:
    """A running cluster. ``shared`` is the machine's path of the directory in which jobs start; ``more`` is added to slurm.conf."""

    def __init__(self, lab: Any, directory: Path, more: str = PLAIN, files: Mapping[str, str] = {}) -> None:
        """``files`` are further files of /etc/slurm, by name."""
        assert UNPACKED.is_dir(), "run: sh tools/omdev/setup/bootstrap.sh test"
        self.lab, self.shared = lab, share(lab, directory)
        key = os.urandom(128)
        for node in NODES:
            lab.run(node, INSTALL, check=True)
            lab.path(node, "/etc/slurm/slurm.conf").write_text(CONFIGURATION + documented("Prolog=") + more)
            for name, text in {"cgroup.conf": CGROUPS, **files}.items():
                lab.path(node, f"/etc/slurm/{name}").write_text(text)
            lab.run(node, "umask 077; cat >/etc/munge/munge.key", input=key, check=True)
            lab.spawn(node, ["/usr/sbin/munged", "--foreground", "--force"], 0)
        for node in NODES:
            lab.wait_for(lab.path(node, "/run/munge/munge.socket.2").exists, f"munged on {node}")
            lab.spawn(node, [f"/usr/sbin/{'slurmctld' if node == 'n1' else 'slurmd'}", "-D"], 0)
        lab.wait_for(lambda: lab.run("n1", "sinfo -h -p low -t idle -o %D").stdout.strip() == "2", "two idle nodes")

    def admin(self, command: str) -> str:
        """Run a command as root on the controller, and return its output."""
        return str(self.lab.run("n1", command, check=True).stdout.strip())

    def submit(self, script: str, *options: str) -> int:
        """Submit a shell script as user 1000, and return the job's ID."""
        text = script if script.startswith("#!") else f"#!/bin/sh\n{script}\n"
        return int(self.lab.run("n1", ["sbatch", "--parsable", *options], 1000, input=text, cwd=SHARED, check=True).stdout)

    def field(self, job: int, name: str) -> str:
        """Return one value of ``scontrol show job``."""
        return str(re.findall(rf"\s{name}=(\S*)", self.admin(f"scontrol show job {job}"))[0])

    def wait_for(self, job: int, state: str) -> None:
        """Wait until the job has this state. Fails at once if it ends in another."""

        def is_reached() -> bool:
            now = self.field(job, "JobState")
            assert now == state or now not in ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT"), (now, self.text(f"slurm-{job}.out"))
            return now == state

        self.lab.wait_for(is_reached, f"job {job} is {state}")

    def text(self, name: str) -> str:
        """Return the contents of a file in the shared directory, or "" if it does not exist."""
        file = self.shared / name
        return file.read_text() if file.exists() else ""
