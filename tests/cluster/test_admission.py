"""What nodes take in by default: ordinary users' processes, whatever groups their users are in, with home's files as at home."""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import servant, where

ROUND = ("n2", "n3", "home", "n2", "home")
GROUPS = {"disk": 6, "cdrom": 24, "sudo": 27, "shadow": 42, "plugdev": 46}
"""Two of those that the first user of a desktop is in, one that is worth root, and two by which this machine's disk and passwords open."""
USER = 1717
FILES = """
rm -rf /tmp/grp; mkdir /tmp/grp; cd /tmp/grp; chmod 777 .
echo cd > cd; chgrp 24 cd; chmod 640 cd
mkdir dir; echo in > dir/in; chgrp 46 dir; chmod 770 dir; chmod 666 dir/in
mkdir closed; echo in > closed/in; chmod 700 closed; chmod 666 closed/in
echo no > no; chmod 600 no
printf '#!/bin/sh\\necho ran\\n' > runs; cp runs reads; chgrp 24 runs; chmod 750 runs; chmod 744 reads
echo acl > acl; chmod 600 acl; python3 -c "import os, struct
os.setxattr('acl', 'system.posix_acl_access', struct.pack('<I', 2) + b''.join(struct.pack('<HHI', *e) for e in
    ((1, 6, 2**32 - 1), (2, 4, 1717), (4, 0, 2**32 - 1), (16, 4, 2**32 - 1), (32, 0, 2**32 - 1))))"
"""
SEES = """
def tried(f, *a):
    try: return f(*a)
    except OSError as e: return e.errno
def sees():
    import subprocess
    run = lambda p: subprocess.run([p], capture_output=True).stdout
    return (
        [tried(lambda n=n: open(n).read()) for n in ('cd', 'dir/in', 'closed/in', 'no', 'acl')],
        [[os.access(n, m) for m in (os.R_OK, os.W_OK, os.X_OK)] for n in ('cd', 'dir', 'closed', 'no', 'runs', 'reads', 'acl')],
        tried(run, './runs'), tried(run, './reads'), tried(os.listdir, 'dir'), tried(os.listdir, 'closed'),
        tried(os.chdir, 'closed'), tried(os.chdir, 'dir'), tried(os.chdir, '..'),
        tried(open, 'closed/new', 'w'), tried(os.chown, 'mine', -1, 24), tried(os.chown, 'mine', -1, 5), os.stat('mine').st_gid,
        tried(os.truncate, 'cd', 0), tried(os.rename, 'closed/in', 'yes'), tried(os.unlink, 'closed/in'), tried(os.utime, 'cd'),
    )
"""


@pytest.fixture
def desktop_user(lab: Any) -> Iterator[int]:
    """A user of n1 in such groups; no other node knows him."""
    made = "; ".join(f"getent group {g} > /dev/null || groupadd -r {g}" for g in GROUPS)
    lab.run("n1", f"{made}; id {USER} > /dev/null 2>&1 || useradd -u {USER} -U -G {','.join(GROUPS)} desktop; {FILES}", check=True)
    yield USER
    lab.run("n1", "userdel -r desktop; rm -rf /tmp/grp")


@pytest.mark.thorough
def test_a_user_of_many_groups_has_home_and_not_the_host(lab: Any, desktop_user: int) -> None:
    with servant(lab, desktop_user, cwd="/tmp/grp") as s:
        s.do(f"open('mine', 'w').close(); exec({SEES!r})")
        groups, home = s.ask("sorted(os.getgroups())"), s.ask("sees()")
        assert set(GROUPS.values()) <= set(groups) and home[0][:3] == ["cd\n", "in\n", 13] and home[0][4] == "acl\n"
        for to in ROUND:
            s.move(to)
            assert s.ask("sees()") == home, f"on {to}"
            here = s.ask("sorted(os.getgroups())")
            if to == "home":
                assert here == groups
                continue
            assert here == [g for g in groups if g >= 1000]
            host_pid = lab.run(to, f"pgrep -u {USER} -f servant.py").stdout.split()[0]
            own = lab.run(to, ["grep", "^Groups:", f"/proc/{host_pid}/status"], check=True).stdout.split()[1:]
            assert not {int(g) for g in own} & set(GROUPS.values()), "the kernel of the host knows of none"
        # who is born on a host is, back at home, in all of them
        s.move("n2")
        s.do("r, w = os.pipe(); go, goes = os.pipe()")
        s.do("if os.fork() == 0: os.read(go, 1); os.write(w, repr(sorted(os.getgroups())).encode()); os._exit(0)")
        s.move("home")
        assert s.ask("(os.write(goes, b'x'), os.read(r, 1000).decode())[1]") == repr(groups)


@pytest.mark.thorough
def test_a_process_that_acts_as_a_system_group_is_told_which_setting(lab: Any) -> None:
    lab.admit_as_real(True)
    pid = lab.spawn("n1", "exec setpriv --reuid 1000 --regid 24 --clear-groups sleep 1000", 0)
    lab.wait_for(lambda: lab.run("n1", f"cat /proc/{pid}/comm").stdout == "sleep\n")
    r = lab.run("n1", ["migrate", str(pid), "n2"])
    assert r.returncode == 3 and "processes of group 24 (allowed: 1000 to 65533): set allow_gids there" in r.stderr


@pytest.mark.thorough
def test_a_session_at_the_machine_has_a_capability_that_does_no_harm(lab: Any) -> None:
    """systemd gives cap_wake_alarm to all that a user starts at the machine itself."""
    start = "setpriv --reuid 1000 --regid 1000 --clear-groups --inh-caps +wake_alarm --ambient-caps +wake_alarm"
    pid = lab.spawn("n1", f"exec {start} sleep 1000", 0)
    lab.wait_for(lambda: lab.run("n1", f"cat /proc/{pid}/comm").stdout == "sleep\n")
    caps = lab.run("n1", f"grep ^Cap /proc/{pid}/status").stdout
    assert "CapAmb:\t0000000800000000" in caps
    lab.admit_as_real(True)
    for to in ("n2", "n3", "home"):
        lab.run("n1", ["migrate", str(pid), to], check=True)
        assert where(lab, pid) == to.replace("home", "n1")
    lab.run("n1", ["kill", str(pid)], check=True)


@pytest.mark.thorough
def test_the_remedy_for_a_programs_capability_works_as_typed(lab: Any, desktop_user: int) -> None:
    """And nothing else is said to be in the way."""
    program = "/usr/local/bin/binds"
    entry = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)  # version 2, effective; cap_net_bind_service permitted
    given = f"import os; os.setxattr({program!r}, 'security.capability', {entry!r})"
    lab.run("n1", f'cp /usr/bin/sleep {program}; python3 -S -c "{given}"', check=True)
    with servant(lab, desktop_user) as s:
        s.do(f"p = subprocess.Popen(['{program}', '1000'])")
        r = lab.run("n1", ["migrate", str(s.ask("p.pid")), "n2"])
        reasons = [line for line in r.stderr.splitlines() if line.startswith("  - ")]
        assert r.returncode == 3 and len(reasons) == 1 and "cap_net_bind_service" in reasons[0]
        remedy = reasons[0].partition("start it without (")[2].partition(" COMMAND)")[0]
        s.do(f"p.kill(); p.wait(); p = subprocess.Popen({remedy.split()!r} + ['{program}', '1000'])")
        pid = s.ask("p.pid")
        lab.wait_for(lambda: lab.run("n1", f"cat /proc/{pid}/comm").stdout == "binds\n")
        lab.run("n1", ["migrate", str(pid), "n2"], check=True)
        s.do("p.kill(); p.wait()")


@pytest.mark.thorough
def test_a_kept_capability_is_refused_with_a_remedy_that_works(lab: Any) -> None:
    start = "setpriv --reuid 1000 --regid 1000 --clear-groups --inh-caps +net_bind_service --ambient-caps +net_bind_service"
    lab.admit_as_real(True)
    pid = lab.spawn("n1", f"exec {start} sleep 1000", 0)
    lab.wait_for(lambda: lab.run("n1", f"cat /proc/{pid}/comm").stdout == "sleep\n")
    for how in ([], ["--dry-run"]):
        r = lab.run("n1", ["migrate", *how, str(pid), "n2"])
        assert r.returncode == 3 and "cap_net_bind_service" in r.stderr
    (remedy,) = re.findall(r"start it without \((.*) COMMAND\)", r.stderr)
    other = lab.spawn("n1", f"exec {start} {remedy} sleep 1000", 0)
    lab.wait_for(lambda: lab.run("n1", f"cat /proc/{other}/comm").stdout == "sleep\n")
    lab.run("n1", ["migrate", str(other), "n2"], check=True)
    # where it is let in it comes home as well
    lab.admit_as_real(False)
    for to in ("n2", "n3", "home"):
        lab.run("n1", ["migrate", str(pid), to], check=True)
    rows = json.loads(lab.run("n1", ["mosps", "-a", "--json"], check=True).stdout)
    assert [r["where"] for r in rows if r["pid"] == pid] == ["n1"]
    lab.run("n1", ["kill", str(pid), str(other)], check=True)
