"""Compares ordinary work at home, as a guest, and by ssh with sshfs; and a compile farm with GNU parallel.

The workloads are in :mod:`omdev.bench.away_work`. The account, its keys and sshd exist only on the disks of the lab's nodes.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import sys
from pathlib import Path

from omtools.moslab import lab as labs

from omdev.bench import delay, lab, table
from omdev.bench.away_work import CROWD, CROWDS, DATA, GROWTH, GUEST, HOME, ONE_NODE, PLACES, ROUND_TRIP, SSH, Times

UID = 1500
_DELAY_US = 400
"""Added to each round trip of the delayed link. The switch and the wake-ups bring it to about 0.5 ms."""
_OPENSSH = Path(sys.prefix) / "logins"  # see omdev.setup.unpacked; empty if the machine has OpenSSH installed

_ACCOUNT = f"""
# No ldconfig: it would put ld.so.cache on the node's tmpfs, where a host must read it again for each process.
if [ -d {_OPENSSH}/usr ]; then
    for part in {_OPENSSH}/usr/*bin {_OPENSSH}/usr/lib; do cp -r --preserve=timestamps --remove-destination $part /usr; done
fi
id sshd || useradd -r -d /run/sshd -s /usr/sbin/nologin sshd
useradd -o -m -u {UID} -s /bin/bash -p '*' away
install -d -o away -m 700 /home/away/.ssh
install -d -o away {DATA}
"""
_KEYS = """
cd /home/away/.ssh
ssh-keygen -q -t ed25519 -N '' -f id_ed25519
ssh-keygen -q -t ed25519 -N '' -f host
cp id_ed25519.pub authorized_keys
echo "* $(cat host.pub)" > known_hosts
printf '%s\\n' 'BatchMode yes' 'LogLevel error' 'Ciphers aes128-gcm@openssh.com' 'ControlPath /tmp/ssh-%h' \\
    'IdentityFile /home/away/.ssh/id_ed25519' 'UserKnownHostsFile /home/away/.ssh/known_hosts' > config
printf '%s\\n' 'HostKey /home/away/.ssh/host' 'AllowUsers away' 'PasswordAuthentication no' 'Subsystem sftp internal-sftp' > sshd_config
tar -c .
"""
_SSHD = """
tar -C /home/away/.ssh -x
chown -R away /home/away/.ssh
mkdir -p /run/sshd
/usr/sbin/sshd -f /home/away/.ssh/sshd_config
"""
_DETACHED = "</dev/null >/tmp/start-$$ 2>&1 || { cat /tmp/start-$$ >&2; exit 1; }"  # a daemon must not keep our pipes open


def _set_up_ssh(nodes: labs.Lab) -> None:
    """Start sshd on all nodes, mount n1's data directory on the others by sshfs, and open a master connection from n1 to each."""
    home, *hosts = nodes.nodes
    for node in nodes.nodes:
        lab.run(nodes, node, "sh", "-ec", _ACCOUNT)
    keys = lab.run(nodes, home, "sh", "-ec", _KEYS)
    for node in nodes.nodes:
        lab.run(nodes, node, "sh", "-ec", _SSHD, given=keys)
    for host in hosts:
        lab.run(nodes, host, "sh", "-c", f"sshfs -F /home/away/.ssh/config -o allow_other away@{home.addr}:{DATA} {DATA} {_DETACHED}")
        lab.run(nodes, home, "sh", "-c", f"ssh -fNM {host.addr} {_DETACHED}", uid=UID)


def _measure(part: str, quick: bool, *options: str, delay_us: int = 0) -> Times:
    with lab.up(*options) as nodes, delay.link(nodes, nodes.nodes[0], delay_us) if delay_us else contextlib.nullcontext():
        _set_up_ssh(nodes)
        home, *hosts = nodes.nodes
        argv = [sys.executable, "-m", "omdev.bench.away_work", part, "quick" if quick else "full", *(host.addr for host in hosts)]
        found: Times = json.loads(lab.run(nodes, home, "env", "HOME=/home/away", *argv, uid=UID))
    return found


def kinds(quick: bool) -> Times:
    """Time each workload in each place, on nodes without CPU quotas. Raises :class:`MigError`."""
    return _measure("kinds", quick, "--cpus", str(len(os.sched_getaffinity(0))))


def delayed(quick: bool) -> Times:
    """Time the same as :func:`kinds` with home behind a delayed link, and that link's round trip. Raises :class:`MigError`."""
    return _measure("delayed", quick, "--cpus", str(len(os.sched_getaffinity(0))), delay_us=_DELAY_US)


def farm(quick: bool) -> Times:
    """Time the build in each way, on three nodes with equal CPU quotas. Raises :class:`MigError`."""
    return _measure("farm", quick, "--set", "auto=mosrun")


def crowd(quick: bool) -> Times:
    """Time several jobs of each workload at once, with and without the balancer, on the farm's nodes. Raises :class:`MigError`."""
    return _measure("crowd", quick, "--set", "auto=mosrun")


def growth(quick: bool) -> Times:
    """Measure the time and memory of ten times the work, on nodes without CPU quotas. Raises :class:`MigError`."""
    return _measure("growth", quick, "--cpus", str(len(os.sched_getaffinity(0))))


def _work_table(work: Times) -> str:
    heading, body = "work", []
    for title, times in work.items():
        ms = {place: statistics.median(t) * 1e3 for place, t in times.items()}
        if title == ROUND_TRIP:
            heading = f"work, with a round trip of {ms[ROUND_TRIP]:.2f} ms"
        else:
            body.append([title, *map(table.ms, ms.values()), f"{ms[GUEST] / ms[HOME]:.2f}", f"{ms[GUEST] / ms[SSH]:.2f}"])
    return table.table([heading, *(f"{place}, ms" for place in PLACES), "guest ÷ home", "guest ÷ ssh"], body)


def report(work: Times, delayed_work: Times, builds: Times, crowds: Times, grown: Times) -> str:
    """Return the results of :func:`kinds`, :func:`delayed`, :func:`farm`, :func:`crowd` and :func:`growth` as Markdown tables."""
    tables = [_work_table(times) for times in (work, delayed_work) if times]
    for title, times in builds.items():
        seconds = {way: statistics.median(t) for way, t in times.items()}
        body = [[way, f"{s:.1f}", f"{seconds[ONE_NODE] / s:.2f}"] for way, s in seconds.items()]
        tables.append(table.table([f"{title}, three nodes", "time, s", "speedup"], body))
    body = []
    for title, times in crowds.items():
        plain, pooled = (statistics.median(times[way]) for way in CROWDS)
        body.append([title, f"{plain:.2f}", f"{pooled:.2f}", f"{pooled / plain:.2f}"])
    if body:
        tables.append(table.table([f"{CROWD} jobs at once", *(f"{way}, s" for way in CROWDS), "ratio"], body))
    if grown:
        tables.append(table.table(["work", *GROWTH], [[title, *(f"{row[key][0]:.1f}" for key in GROWTH)] for title, row in grown.items()]))
    return "\n\n".join(tables)
