"""A machine without a disk boots into a lab's pool: n1 is the boot server, and n2 the network's own DHCP server."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from omtools.netboot.access import node_name

from tests.cluster.conftest import LabUnderTest, make_name
from tests.machines.diskless import MAC, Diskless, boot_image
from tests.machines.machine import QUICK
from tests.support.lab.helpers import GUESTS, where
from tests.support.waiting import until

NAME = node_name(MAC)
SETTINGS = ("suspect_s=30", "dead_s=60")  # an emulated node stalls for seconds
SLOW = 1500.0


@pytest.fixture
def lab() -> Iterator[LabUnderTest]:
    image = boot_image()
    made = LabUnderTest(make_name(), *(f"--set={setting}" for setting in SETTINGS), nodes=2)
    try:
        made.let_move(False)
        subnet = made.lab.node("n1").addr.rpartition(".")[0]
        made.spawn("n2", f"exec dnsmasq -k -C /dev/null --port=0 -l /run/leases -i eth0 -F {subnet}.100,{subnet}.150", 0)
        shutil.copytree(image, made.path("n1", "/var/lib/mig/netboot/image"))
        made.path("n1", "/run/nodes.toml").write_text("\n".join(SETTINGS))
        serve = ["mosctl", "netboot", "serve", "eth0", "--config", "/run/nodes.toml", "--append", f"console=ttyS0 {QUICK}"]
        server = made.spawn("n1", serve, 0)
        assert "serving on eth0" in until(lambda: made.output("n1", server), "the server starts")
        yield made
        print(made.output("n1", server))
        made.print_logs()
    finally:
        made.down()


@pytest.fixture
def machine(lab: LabUnderTest, tmp_path: Path) -> Iterator[Diskless]:
    made = Diskless(lab.lab, tmp_path)
    yield made
    made.power_off()
    print(made.console()[-8000:])


def test_a_diskless_machine_joins_takes_a_guest_and_joins_again_after_a_power_cut(lab: LabUnderTest, machine: Diskless) -> None:
    def wait(condition: Callable[[], Any], what: str) -> None:
        until(lambda: condition() or not machine.is_on, what, timeout=SLOW)
        assert machine.is_on

    def ready_boot() -> str:
        """The boot ID of the node, once it is alive and has probed its CRIU."""
        return next((n["boot"] for n in lab.ask("n1", "status")["nodes"] if (n["name"], n["state"]) == (NAME, "alive") and n["criu"]), "")

    machine.power_on(uefi=False)
    wait(lambda: "waiting" in lab.run("n1", "mosctl netboot list").stdout, "it waits")
    assert not lab.ask("n1", "invitations")["invitations"]
    lab.run("n1", f"mosctl netboot accept {MAC}", check=True)
    wait(ready_boot, "it joins")
    first, token = ready_boot(), machine.token()
    assert token not in machine.console()  # the kernel has printed its command line there
    computes_there(lab, wait)

    replay = lab.run("n2", ["mosctl", "join", lab.lab.node("n1").addr, token])
    assert replay.returncode == 4 and f"is used up: {NAME}" in replay.stderr
    guarded = lab.run("n1", ["mosrun", "-A", "60", "--guard", NAME, "true"], 1000)
    assert guarded.returncode and "has no disk" in guarded.stderr

    machine.power_off()
    machine.power_on(uefi=True)
    wait(lambda: ready_boot() not in ("", first), "it joins again")
    assert machine.token() != token
    assert [len(i["joined"]) for i in lab.ask("n1", "invitations")["invitations"]] == [1, 1]
    computes_there(lab, wait)


def computes_there(lab: LabUnderTest, wait: Callable[[Callable[[], Any], str], None]) -> None:
    """Move a user's program that checks its own memory to the machine, and let it finish there."""
    lab.run("n1", "rm -f /tmp/end", check=True)
    job = lab.spawn("n1", ["mosrun", "--anywhere", "-L", "/usr/bin/python3", str(GUESTS / "changing.py"), "4", "/tmp/end"], 1000)
    wait(lambda: "round" in lab.output("n1", job), "the job starts")
    lab.run("n1", ["migrate", str(job), NAME], 1000, timeout=SLOW, check=True)
    assert where(lab, job) == NAME
    rounds = lab.output("n1", job).count("round")
    wait(lambda: lab.output("n1", job).count("round") > rounds + 3, "the job computes there")
    lab.run("n1", "touch /tmp/end", check=True)
    wait(lambda: not lab.alive("n1", job), "the job exits")
    assert lab.output("n1", job).endswith("wrong 0\n")
