"""Which machines may boot into the pool, what they are sent, and which DHCP packets count as a PXE boot."""

from __future__ import annotations

from pathlib import Path

import pytest
from omdiscd.gossip import node_id
from omtools import mosctl
from omtools.netboot import access, boot_files, dhcp, store
from omtools.netboot.access import Machines, PxeBoots

from mig.errors import BadInput, MigError
from tests.guests.firmware import dhcp_packet, unpack

A, B = "52:54:00:00:00:0a", "52:54:00:00:00:0b"
NO_ADDRESS = ("0.0.0.0", 68)


def test_a_new_machine_waits_until_it_is_accepted() -> None:
    known = Machines()
    assert [known.request_boot(mac, 0) for mac in (A, B, A)] == ["waiting"] * 3
    known.decide(A, "accepted")
    assert (known.request_boot(A, 1), known.request_boot(B, 1)) == ("accepted", "waiting")
    assert known.states(1) == {A: "accepted", B: "waiting"}


def test_a_machine_is_listed_as_waiting_only_while_it_asks() -> None:
    known = Machines()
    known.request_boot(A, 0)
    for now in range(0, 1000, 10):
        known.request_boot(B, now)
        assert known.states(now + 9)[B] == "waiting"
    assert known.states(1000) == {B: "waiting"}


def test_a_window_accepts_for_good_but_no_rejected_machine_and_none_after_its_end() -> None:
    known = Machines({B: "rejected"}, window_ends=60)
    assert (known.request_boot(A, 59), known.request_boot(B, 59)) == ("accepted", "rejected")
    assert (known.request_boot(A, 60), known.request_boot("52:54:00:00:00:0c", 60)) == ("accepted", "waiting")


def test_a_flood_of_addresses_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "MAX_WAITING", 4)
    known, boots = Machines(), PxeBoots()
    macs = [f"52:54:00:00:00:{n:02x}" for n in range(9)]
    for mac in macs:
        assert known.request_boot(mac, 0) == "waiting"
        boots.add(mac, 0)
    assert list(known.waiting) == macs[:4]
    assert [mac for mac in macs if boots.is_booting(mac, 0)] == macs[-4:]


def test_a_pxe_broadcast_counts_once_for_its_own_machine_and_expires() -> None:
    boots = PxeBoots()
    boots.add(A, 0)
    assert [boots.consume(mac, 1) for mac in (B, A, A)] == [False, True, False]
    boots.add(A, 2)
    assert not boots.consume(A, 2 + access.PXE_S)


def test_only_a_pxe_request_from_a_machine_without_an_address_counts() -> None:
    packet = dhcp_packet(A, {53: b"\1", 60: b"PXEClient:Arch:00000"})
    assert dhcp.pxe_client(packet, NO_ADDRESS) == A
    assert not dhcp.pxe_client(packet, ("10.0.0.5", 68))
    assert not dhcp.pxe_client(packet, ("0.0.0.0", 40000))
    assert not dhcp.pxe_client(dhcp_packet(A, {53: b"\1", 60: b"MSFT 5.0", 12: b"\x3c\x09PXEClient"}), NO_ADDRESS)
    assert not any(dhcp.pxe_client(packet[:size], NO_ADDRESS) for size in range(packet.index(b"PXEClient") + 9))


def test_mac_addresses_are_normalized() -> None:
    assert access.parse_mac("52-54-00-00-00-0A") == A
    for text in ("", "all", A[:-1], f"{A}\n", f"{A}:00"):
        with pytest.raises(BadInput, match="is not a MAC address"):
            access.parse_mac(text)


def test_only_root_can_read_the_token_in_the_overlay() -> None:
    files = unpack(boot_files.overlay(A, "10.0.0.1:7232", "10.0.0.1:7230", "the-token", "# é\n"))
    assert [(name, mode) for name, (mode, text) in files.items() if "the-token" in text] == [("netboot/etc/mig/invitation.json", 0o100600)]
    assert files["netboot/etc/hostname"] == (0o100644, "node-52540000000a\n")
    assert files["netboot/etc/mig/omdiscd.toml"] == (0o100644, "# é\n")
    assert files["netboot/etc"] == (0o40755, "")


def test_decisions_outlast_a_reboot_but_a_window_does_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "FILE", tmp_path / "machines.json")
    with store.machines() as known:
        known.decided, known.waiting, known.window_ends = {A: "accepted"}, {B: 5.0}, 60.0
    with store.machines() as again:
        assert again == known
    monkeypatch.setattr(node_id, "boot", lambda: "the next")
    with store.machines() as again:
        assert again == Machines({A: "accepted"})


@pytest.mark.parametrize("text", ["", "[]", '{"boot": "", "decided": {"x": "accepted"}}', f'{{"boot": "", "decided": {{"{A}": "no"}}}}'])
def test_a_damaged_list_is_reported_and_kept(text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "FILE", tmp_path / "machines.json")
    store.FILE.write_text(text)
    with pytest.raises(MigError, match="is damaged"), store.machines():
        pass
    assert store.FILE.read_text() == text


@pytest.mark.parametrize(
    ("words", "error"),
    [("serve", "serve CARD"), ("serve a b", "serve CARD"), ("list a", "usage"), ("accept", "MAC"), ("list --port 1", "netboot serve")],
)
def test_wrong_usage(words: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert mosctl.main(["netboot", *words.split()]) == 2
    assert error in capsys.readouterr().err
