"""omdiscd as a systemd service: the unit file, state notifications and the watchdog."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
import time

from mig import timeouts

log = logging.getLogger(__name__)

UNIT = """\
# Made by: omdiscd --print-unit > /etc/systemd/system/omdiscd.service
[Unit]
Description=openMosix node daemon
Documentation=man:omdiscd(8) man:omdiscd.toml(5)
Wants=network-online.target
# At a shutdown this also stops omdiscd before the network, and it sends its guests away first.
After=network.target network-online.target time-sync.target

[Service]
Type=notify
ExecStart={program} -n
# waits until the new values are in force, and fails, saying why, when the file is not valid
ExecReload={directory}/mosctl reload
# a machine that is much slower than others takes minutes
TimeoutStartSec=10min
Restart=on-failure
RestartSec=2
# a configuration that is not valid does not become valid by trying again
RestartPreventExitStatus=2
# A daemon that hangs is started anew; guests do not notice.
WatchdogSec=30

# Guests, home agents and keepers leave this unit's cgroup when they start (/sys/fs/cgroup/mig-*), so neither a stop nor memory limits nor
# an upgrade of the daemon reaches them.  KillMode=process spares one that has only just been started, too.
KillMode=process
OOMPolicy=continue
# systemd lets groups have a share of the CPU while one of its units has asked for one: this one asks, for the guests' groups.
CPUWeight=100
TasksMax=infinity
LimitNOFILE=65536

# Hardening.  Whatever sits in the daemon's own cgroup may open no device but the harmless ones.  More would reach the guests: sandboxes
# made of mounts (ProtectSystem=, PrivateTmp=, ...) would show helpers another file tree than home's, and what is made of seccomp or
# privileges (NoNewPrivileges=, SystemCallFilter=, CapabilityBoundingSet=, ...) is inherited by processes that come home, for good.
DevicePolicy=closed
DeviceAllow=/dev/fuse rw
DeviceAllow=/dev/ptmx rw
DeviceAllow=char-pts rw
UMask=0022
KeyringMode=private

[Install]
WantedBy=multi-user.target
"""

SLEEP_UNIT = """\
# Made by: omdiscd --print-sleep-unit > /etc/systemd/system/omdiscd-sleep.service
[Unit]
Description=send openMosix guests away before a suspend
Documentation=man:omdiscd(8)
Before=sleep.target
StopWhenUnneeded=yes
ConditionPathExists=/run/mig/control.sock

[Service]
Type=oneshot
RemainAfterExit=yes
# Whatever happens, the machine goes to sleep, and ExecStop runs when it wakes.  A laptop may be in its bag by then, so the wait is short.
ExecStart=-/usr/bin/timeout 120 {directory}/mosctl expel --for sleep
ExecStop=-{directory}/mosctl noblock --for sleep

[Install]
WantedBy=sleep.target
"""


def unit(template: str = UNIT) -> str:
    """Return the text of a systemd unit for the omdiscd executable that is running."""
    program = os.path.abspath(sys.argv[0])
    return template.format(program=program, directory=os.path.dirname(program))


def notify(text: str) -> None:
    """Send ``text`` to systemd as sd_notify(3) does, if ``NOTIFY_SOCKET`` is set."""
    path = os.environ.get("NOTIFY_SOCKET")
    if path:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as s:
            try:
                s.sendto(text.encode(), "\0" + path[1:] if path.startswith("@") else path)
            except OSError as e:
                log.warning("cannot tell systemd %s: %s", text, e.strerror)


def reloading() -> None:
    """Notify systemd that a reload has begun; :func:`ready` reports its end."""
    notify(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")


def reexecuting() -> None:
    """Notify systemd that omdiscd re-executes itself, and extend the watchdog timeout to cover a whole startup."""
    reloading()
    if watchdog_interval():
        notify(f"WATCHDOG_USEC={timeouts.STARTED() * 1e6:.0f}")


def ready() -> None:
    """Notify systemd that omdiscd is ready, and reset the watchdog timeout to the unit's value."""
    interval = watchdog_interval()
    notify("READY=1" + (f"\nWATCHDOG_USEC={interval * 2e6:.0f}" if interval else ""))


def draining(guests: int) -> None:
    """Ask systemd to extend the stop timeout while the remaining ``guests`` are evicted."""
    notify(f"STOPPING=1\nSTATUS=sending guests away, {guests} left\nEXTEND_TIMEOUT_USEC={60 * timeouts.factor() * 1e6:.0f}")


def watchdog_interval() -> float:
    """Return the seconds between watchdog heartbeats, which is half of systemd's timeout, or 0 if the watchdog is off."""
    usec, pid = os.environ.get("WATCHDOG_USEC", ""), os.environ.get("WATCHDOG_PID", "")
    if not usec.isdigit() or (pid and pid != str(os.getpid())):
        return 0.0
    return int(usec) / 2e6


async def watchdog() -> None:
    """Send watchdog heartbeats to systemd from the main event loop until cancelled."""
    interval = watchdog_interval()
    while True:
        if not interval:
            await asyncio.sleep(3600)
            continue
        notify("WATCHDOG=1")
        await asyncio.sleep(interval)
