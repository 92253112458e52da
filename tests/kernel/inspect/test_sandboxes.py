"""What the inspection of a real process says about its chroot and namespaces."""

from __future__ import annotations

from pathlib import Path

import pytest

from mig.inspect.facts import gather
from mig.model import Sandbox
from tests.support.kernel.inspection import reasons_of, running

pytestmark = pytest.mark.thorough
USER = "os.chdir('/'); os.setgroups([]); os.setgid(1000); os.setuid(1000); libc.prctl(4, 1)\n"
MOUNTS = "assert not libc.unshare(0x20000) and not libc.mount(None, b'/', None, 0x44000, None)\n"
USERS = "assert not libc.unshare(0x10000000)\n"
MAP_ROOT = "with open('/proc/self/uid_map', 'w') as f: f.write('0 1000 1')\n"


def test_capabilities_in_a_user_namespace_are_no_privileges_and_no_landlock() -> None:
    with running(USER + USERS + MAP_ROOT + "libc.prctl(38, 1, 0, 0, 0)") as p:
        facts = gather(p.pid)
    assert (facts.reasons, facts.privileges, facts.uid) == ([], [], 1000)
    assert facts.sandbox == Sandbox(has_users=True, uid=0, may_set_groups=True)


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        (USERS, "is root's"),
        (USER + USERS + MAP_ROOT + "print(0, file=open('/proc/sys/user/max_user_namespaces', 'w'))", "a limit on user namespaces"),
        ("os.chroot('/sys')", "has changed its root to /sys, which contains the mount or device /sys/"),
        (MOUNTS + "libc.mount(b'none', b'/proc/sys', b'tmpfs', 0, None)", "has a mount over /proc/sys"),
        (MOUNTS + "libc.mount(b'/usr', b'/mnt', None, 0x1000, None); libc.mount(None, b'/mnt', None, 0x1021, None)", "at /usr and /mnt"),
        (MOUNTS + "os.open('{dir}', 0); libc.mount(b'none', b'{dir}', b'tmpfs', 0, None)", "which is outside of its sandbox's files"),
        (MOUNTS + "libc.mount(b'x', b'/mnt', b'tmpfs', 0, None); os.mkfifo('/mnt/p'); os.open('/mnt/p', 2)", "the named pipe /mnt/p"),
        (MOUNTS + "s = socket.socket(socket.AF_UNIX); s.bind('{dir}/s')", "/s open (descriptor 3) in its sandbox"),
    ],
)
def test_a_sandbox_that_cannot_be_recreated_is_named(tmp_path: Path, code: str, reason: str) -> None:
    assert reason in reasons_of(code.format(dir=tmp_path))[0]
