"""openMosix's /proc/hpc, as old shell scripts use it."""

from __future__ import annotations

import signal

import pytest

pytestmark = pytest.mark.thorough


def mount(lab, directory, uid):
    lab.run("n1", f"install -d -o {uid} {directory}; chmod 666 /dev/fuse", check=True)
    server = lab.spawn("n1", ["mosctl", "hpcfs", directory], uid)
    lab.wait_for(lambda: is_mounted(lab, directory) or not lab.alive("n1", server), "it is mounted")
    assert is_mounted(lab, directory), lab.output("n1", server)
    return server


def is_mounted(lab, directory):
    return f" {directory} " in lab.run("n1", "cat /proc/mounts").stdout


def test_scripts_read_the_pool_and_only_root_gives_orders(own_lab):
    lab = own_lab("--set", "speed=1.5", "--set", "auto=mosrun", nodes=2)
    ids = {n["name"]: n["id"] for n in lab.ask("n1", "status")["nodes"]}
    roots, users = mount(lab, "/var/tmp/hpc", 0), mount(lab, "/var/tmp/mine", 1000)
    for directory in ("/var/tmp/hpc", "/var/tmp/mine"):
        script = f"cd {directory}; ls nodes; cat admin/mospe nodes/{ids['n2']}/{{speed,status,CPUs}}; grep -qx '[0-9]*' nodes/*/load"
        read = lab.run("n1", script, 1000, check=True).stdout.split()
        assert read == [*sorted(map(str, ids.values())), str(ids["n1"]), "15000", "3", "1"]
        assert "Permission denied" in lab.run("n1", f"echo 1 > {directory}/admin/block", 1000).stderr

    orders = "echo 1 > block; echo 1 > stay; echo 20000 > speed; echo 1 > bring; cat block stay lstay speed; mosctl getspeed"
    assert lab.run("n1", f"set -e; cd /var/tmp/hpc/admin; {orders}", check=True).stdout.split() == ["1", "1", "1", "20000", "2.00"]
    assert "Invalid argument" in lab.run("n1", "echo yes > /var/tmp/hpc/admin/block").stderr
    assert "Permission denied" in lab.run("n1", f"echo 1 > /var/tmp/hpc/nodes/{ids['n1']}/load").stderr
    lab.run("n1", "echo 1 > /var/tmp/hpc/admin/expel && echo 0 > /var/tmp/hpc/admin/block", check=True)
    assert all(n["accepting"] for n in lab.ask("n1", "status")["nodes"])

    lab.run("n1", "umount /var/tmp/hpc", check=True)
    lab.signal("n1", users, signal.SIGTERM)
    lab.wait_for(lambda: not lab.alive("n1", roots) and not lab.alive("n1", users), "both servers exit")
    assert not is_mounted(lab, "/var/tmp/mine")
