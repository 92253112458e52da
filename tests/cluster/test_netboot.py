"""``mosctl netboot serve`` with the real dnsmasq and omdiscd, on a lab's switch. tests/machines/test_netboot.py boots a real image."""

from __future__ import annotations

import errno
import json
import re
import signal
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from omtools.netboot import image

from mig.checkpoints.disk import CheckpointDir
from tests.cluster.conftest import LabUnderTest
from tests.guests.firmware import unpack
from tests.support.lab.outsider import GUESTS, Outsider
from tests.support.waiting import until

pytestmark = pytest.mark.thorough
MAC = "02:6d:6c:00:00:c8"
STATE = "/var/lib/mig/netboot"


class Firmware:
    """``tests/guests/firmware.py`` on a machine that is no node."""

    def __init__(self, outsider: Outsider) -> None:
        self.outsider, self.server = outsider, outsider.home
        self._process = outsider.start(["python3", "-S", str(GUESTS / "firmware.py")])

    def call(self, *words: Any) -> Any:
        assert self._process.stdin and self._process.stdout
        print(json.dumps(words), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def get(self, path: str) -> tuple[int, str]:
        status, body = self.call("get", self.server, path)
        return status, body

    def ask_to_boot(self) -> str:
        """Broadcast, and return the server's script."""
        self.call("discover", "eth0")
        status, script = self.get("/boot")
        assert status == 200
        return script

    def boot(self) -> dict[str, str]:
        """Boot, and return the invitation."""
        assert "\nboot\n" in self.ask_to_boot()
        status, initrd = self.get("/initrd")
        assert status == 200 and initrd.startswith("initrd\0\0")
        return dict(json.loads(unpack(initrd[8:].encode("latin-1"))["netboot/etc/mig/invitation.json"][1]))


@pytest.fixture
def files(lab: LabUnderTest) -> Iterator[None]:
    """An image on n1 whose files hold their own names."""
    directory = lab.path("n1", f"{STATE}/image")
    directory.mkdir(parents=True)
    for name in image.FILES:
        (directory / name).write_text(name)
    yield
    lab.run("n1", f"rm -r {STATE}; mosctl invite withdraw", check=True)


@pytest.fixture
def server(lab: LabUnderTest, files: None) -> Iterator[int]:
    """The PID of a boot server on n1's eth0. At the end it is terminated, and must leave nothing behind."""
    pid = start(lab)
    yield pid
    lab.signal("n1", pid, signal.SIGTERM)
    until(lambda: not lab.alive("n1", pid), "the server exits")
    assert "Traceback" not in lab.output("n1", pid)
    assert not lab.run("n1", "pgrep dnsmasq; ls -d /run/mig-netboot-*").stdout


@pytest.fixture
def firmware(lab: LabUnderTest, server: int) -> Iterator[Firmware]:
    outsider = Outsider(lab)
    yield Firmware(outsider)
    outsider.end()


def start(lab: LabUnderTest) -> int:
    pid = lab.spawn("n1", ["mosctl", "netboot", "serve", "eth0"], 0)
    until(lambda: lab.output("n1", pid).endswith("\n"), "the server starts")
    assert lab.output("n1", pid).startswith("serving on eth0"), lab.output("n1", pid)
    return pid


def netboot(lab: LabUnderTest, *words: str) -> Any:
    return json.loads(lab.run("n1", ["mosctl", "netboot", *words, "--json"], check=True).stdout)


def refusal(lab: LabUnderTest, words: str, status: int, uid: int = 0) -> str:
    done = lab.run("n1", f"mosctl netboot {words}", uid)
    assert done.returncode == status and "Traceback" not in done.stderr, done
    return done.stderr


def test_firmware_is_led_to_ipxe_on_the_named_card_only(lab: LabUnderTest, firmware: Firmware) -> None:
    outsider, addr = firmware.outsider, firmware.outsider.addr
    node = lab.lab.pid_file(lab.lab.node("n1")).read_text()
    outsider.run(["ip", "link", "add", "eth1", "type", "veth", "peer", "name", "other", "netns", node])
    outsider.run(["sh", "-c", "ip addr add 192.168.77.2/24 dev eth1 && ip link set eth1 up"])
    lab.run("n1", "ip addr add 192.168.77.1/24 dev other && ip link set other up", check=True)
    assert firmware.call("discover", "eth1", "eth0") == {"mac": MAC, "assigned": "0.0.0.0", "server": firmware.server}
    assert firmware.call("get", "192.168.77.1", "/vmlinuz") == [errno.ECONNREFUSED, ""]
    outsider.run(["ip", "link", "del", "eth1"])

    for arch, loader in ((0, image.BIOS_LOADER), (7, image.UEFI_LOADER), (9, image.UEFI_LOADER)):
        assert firmware.call("tftp", firmware.server, firmware.call("boot_file", "eth0", addr, firmware.server, arch, False)) == loader
        script = firmware.call("tftp", firmware.server, firmware.call("boot_file", "eth0", addr, firmware.server, arch, True))
        assert f"chain http://{firmware.server}:7232/boot" in script
    assert firmware.get("/root.squashfs") == (200, "root.squashfs")
    assert firmware.get("/../machines.json") == (404, "")


def test_only_an_accepted_machine_that_is_booting_gets_an_invitation(lab: LabUnderTest, server: int, firmware: Firmware) -> None:
    assert f"mosctl netboot accept {MAC}" in firmware.ask_to_boot()
    assert firmware.get("/initrd") == (403, "")
    assert netboot(lab, "list")["machines"] == [{"mac": MAC, "name": "node-026d6c0000c8", "state": "waiting", "in_pool": None}]
    assert f"{MAC} waits" in lab.output("n1", server)

    assert netboot(lab, "accept", "all") == {"accepted": [MAC]}
    assert firmware.get("/initrd") == (403, "")  # as a user of that machine would ask, without a PXE broadcast
    assert firmware.boot()["address"] == f"{firmware.server}:7230"
    assert firmware.get("/initrd") == (403, "")

    netboot(lab, "reject", MAC)
    netboot(lab, "window", "5")
    assert "is not for the pool" in firmware.ask_to_boot()
    firmware.call("discover", "eth0")
    assert firmware.get("/initrd") == (403, "")


def test_200_machines_boot_in_a_window_each_with_its_own_invitation(lab: LabUnderTest, firmware: Firmware) -> None:
    netboot(lab, "window", "60")
    outsider, subnet = firmware.outsider, firmware.server.rpartition(".")[0]
    tokens = set()
    for n in range(20, 220):
        card = f"ip addr flush dev eth0; ip link set eth0 address 02:6d:6c:00:01:{n:02x}; ip addr add {subnet}.{n}/24 dev eth0"
        outsider.run(["sh", "-ec", card])
        tokens.add(firmware.boot()["token"])
    tokens.add(firmware.boot()["token"])  # it withdraws that machine's previous invitation
    assert len(tokens) == 201
    assert [i["uses"] for i in lab.ask("n1", "invitations")["invitations"] if i["open"]] == [1] * 200
    assert [m["state"] for m in netboot(lab, "list")["machines"]] == ["accepted"] * 200
    lab.run("n1", "ip neigh flush dev eth0", check=True)


def test_errors_name_cause_and_remedy(lab: LabUnderTest, server: int) -> None:
    assert "UDP port 67 on eth0 is in use by" in (text := refusal(lab, "serve eth0", 4)) and "dnsmasq (process" in text
    assert "eth9 does not exist\n  (usable cards: eth0)" in refusal(lab, "serve eth9", 2)
    assert "carries no broadcasts" in refusal(lab, "serve lo", 2)
    assert "only root" in refusal(lab, "window 5", 6, uid=1000)
    assert "is not a MAC address" in refusal(lab, f"accept {MAC} nonsense", 2)
    assert netboot(lab, "list") == {"machines": [], "window_s": 0}
    lab.path("n1", f"{STATE}/nodes.toml").write_text('name = "same"\n')
    assert "sets name" in refusal(lab, f"serve eth0 --config {STATE}/nodes.toml", 2)
    without = "unshare --mount sh -ec 'mount -t tmpfs none {}; exec mosctl netboot {}'"
    assert "apt-get install dnsmasq-base" in lab.run("n1", without.format("/usr/sbin", "serve eth0")).stderr
    assert "mosctl netboot build makes one" in lab.run("n1", without.format(STATE, "serve eth0")).stderr
    assert re.search("apt-get install .*debian-archive-keyring", lab.run("n1", without.format("/usr/share/keyrings", "build")).stderr)


def test_server_and_dnsmasq_do_not_outlive_each_other(lab: LabUnderTest, files: None) -> None:
    pid = start(lab)
    (dnsmasq,) = lab.children("n1", pid)
    lab.signal("n1", dnsmasq, signal.SIGKILL)
    until(lambda: not lab.alive("n1", pid), "the server exits")
    assert "dnsmasq has exited" in lab.output("n1", pid)

    pid = start(lab)
    (dnsmasq,) = lab.children("n1", pid)
    lab.signal("n1", pid, signal.SIGKILL)
    until(lambda: not lab.alive("n1", dnsmasq), "dnsmasq exits")
    lab.run("n1", "rm -r /run/mig-netboot-*", check=True)


def test_a_diskless_node_is_neither_guard_nor_witness(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab()
    lab.path("n2", "/var/lib/mig/diskless").touch()
    lab.restart_daemon("n2")
    until(lambda: any(n["name"] == "n2" and n["diskless"] and n["state"] == "alive" for n in lab.ask("n1", "status")["nodes"]), "n1 knows")
    refused = lab.run("n1", "mosrun -A 60 --guard n2 true", 1000)
    assert refused.returncode and "n2 has no disk" in refused.stderr
    lab.spawn("n1", "exec mosrun -h -A 5s --guard n3 sleep 1000")
    (first, *_) = until(lambda: lab.ask("n3", "checkpoints")["checkpoints"], "the guard has a checkpoint")
    about = CheckpointDir(lab.path("n1", "/var/lib/mig/checkpoints") / first["checkpoint"].partition("/")[0]).about()
    assert sorted(name for _, name, *_ in about.guarded["nodes"]) == ["n1", "n3"]
