"""The pairs of machines that are tried."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Kind:
    """What the two machines are: their releases of Debian, each with its own kernel, and their processors as qemu names them."""

    name: str
    home: str = "trixie"
    host: str = "trixie"
    home_cpu: str = "max"
    host_cpu: str = "max"
    host_cores: int = 1
    mosrun: str = ""
    """What is typed before a command that is to move."""
    packages: tuple[str, ...] = ()
    """Further packages of Debian that both have."""

    def __str__(self) -> str:
        return self.name


ALIKE = [Kind("alike")]
TWO_CORES = [Kind("cores", host_cores=2)]
SLURM = [Kind("slurm", packages=("slurmd", "slurmctld", "slurm-client", "munge", "nfs-kernel-server"))]
ALL = [
    *ALIKE,
    Kind("kernels", home="bookworm"),
    Kind("processors", home_cpu="SandyBridge", host_cpu="Haswell", mosrun="mosrun --anywhere "),
]
