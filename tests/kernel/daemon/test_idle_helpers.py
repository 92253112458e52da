"""omdiscd gives a guest only to an idle helper that can still serve it."""

import asyncio
import socket
import subprocess

import pytest
from omdiscd.guests.idle import IdleHelpers

from mig import wire
from mig.messages.standby import Idle, Wake


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_killed_helper_whose_socket_is_still_open_gets_no_guest(is_killed):
    async def wake(helper):
        is_idle = asyncio.Event()
        idle = IdleHelpers(lambda: 600, lambda pid: is_idle.set())
        ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with its:
            idle.add(helper.pid, ours, "key")
            its.sendall(wire.dumps(Idle(key="key").to_map()))
            await is_idle.wait()
            if is_killed:
                helper.kill()
            woken = idle.wake("key", Wake(options={}, fds=[], env={}), [0])
            idle.dismiss(helper.pid)
        return woken

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as helper:
        assert asyncio.run(wake(helper)) == (0 if is_killed else helper.pid)
