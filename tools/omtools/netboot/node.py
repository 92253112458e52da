"""``python -m omtools.netboot.node``: the step in which a node that has booted from the network sets its clock and joins the pool."""

from __future__ import annotations

import argparse
import http.client
import json
import subprocess
import sys
import time
from pathlib import Path

from mig.trust import keys
from omtools import mosctl_join, output

INVITATION = Path("/etc/mig/invitation.json")
"""The file, readable only by root, in which the boot server delivers the token and its own addresses."""
_ATTEMPTS, _RETRY_S = 6, 10.0
_CLOCK_TIMEOUT_S = 20.0


def main() -> int:
    """Join the pool with the invitation of this boot. If that fails, reboot to get a new one."""
    invitation = json.loads(INVITATION.read_text())
    INVITATION.unlink()
    _set_clock(invitation["server"])
    arguments = argparse.Namespace(address=invitation["address"], token=invitation["token"], force=False, json=False)
    for _ in range(_ATTEMPTS):
        status = output.run(lambda: mosctl_join.join(arguments), "mosctl join")  # in this process, so the token is on no command line
        if keys.load():
            return status
        time.sleep(_RETRY_S)
    print("this machine could not join the pool, and reboots to get a new invitation", file=sys.stderr)
    subprocess.run(["systemctl", "reboot"], check=True)
    return 1


def _set_clock(server: str) -> None:
    """Set the wall clock to the boot server's. The hardware clock may hold local time, and the network may have no time server."""
    connection = http.client.HTTPConnection(server, timeout=_CLOCK_TIMEOUT_S)
    try:
        connection.request("GET", "/time")
        time.clock_settime(time.CLOCK_REALTIME, float(connection.getresponse().read(64)))
    except (OSError, ValueError, http.client.HTTPException) as e:
        print(f"the clock was not set from the boot server {server}: {e}", file=sys.stderr)
    finally:
        connection.close()


if __name__ == "__main__":
    sys.exit(main())
