"""Debian's SSSD and nscd on a lab node. SSSD serves the users ``u2000`` to ``u2599`` from a file that only it reads, in place of LDAP."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

UIDS = range(2000, 2600)
UNPACKED = Path(sys.prefix, "sssd")
_INSTALL = f"""
for part in {UNPACKED}/usr/* {UNPACKED}/lib; do
    if [ -d $part ]; then cp -r --preserve=timestamps --remove-destination $part /usr; fi
done
mkdir -p /var/lib/sss/db /var/lib/sss/mc /var/lib/sss/pipes/private /var/lib/sss/pubconf /var/log/sssd /etc/sssd /var/lib/extrausers
mkdir -p /run/nscd /var/cache/nscd
for i in $(seq {UIDS[0]} {UIDS[-1]}); do echo "u$i:x:$i:$i::/home/u$i:/bin/sh"; done > /var/lib/extrausers/passwd
for i in $(seq {UIDS[0]} {UIDS[-1]}); do echo "g$i:x:$i:"; done > /var/lib/extrausers/group
sed -i 's/^\\(passwd\\|group\\):.*/\\1: files sss/' /etc/nsswitch.conf
printf '%s\\n' 'enable-cache passwd yes' 'persistent passwd yes' 'shared passwd yes' > /etc/nscd.conf
umask 077
printf '%s\\n' '[sssd]' 'services = nss' 'domains = lab' '[domain/lab]' 'id_provider = proxy' 'proxy_lib_name = extrausers' \\
    'auth_provider = none' 'enumerate = true' > /etc/sssd/sssd.conf
"""


def install(lab: Any, node: str) -> None:
    """Install and configure both daemons, without starting them."""
    lab.run(node, ["sh", "-ec", _INSTALL], 0, check=True)


def start_sssd(lab: Any, node: str) -> int:
    """Start SSSD, and return its PID once it answers."""
    pid: int = lab.spawn(node, ["/usr/sbin/sssd", "--interactive"], 0)
    lab.wait_for(lambda: lab.run(node, ["env", "SSS_NSS_USE_MEMCACHE=NO", "id", "u2000"]).returncode == 0, "SSSD answers")
    return pid


def start_nscd(lab: Any, node: str) -> None:
    """Start nscd, and wait until it answers."""
    lab.spawn(node, ["/usr/sbin/nscd", "--foreground"], 0)
    lab.wait_for(lambda: lab.run(node, ["/usr/sbin/nscd", "--statistics"], 0).returncode == 0, "nscd answers")
