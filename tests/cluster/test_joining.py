"""A pool in two lines: one node invites, the others join, and whoever may not is told why."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from omtools.client import Lost
from omtools.moslab import enter

from mig.errors import NoDaemon
from mig.trust import keys
from tests.cluster.conftest import LabUnderTest, make_name
from tests.support.lab.helpers import servant, where
from tests.support.waiting import some

KEY = "/etc/mig/cluster.key"
NODES = ("n1", "n2", "n3")


def without_pool(lab: LabUnderTest, *nodes: str) -> None:
    """As machines on which omdiscd has just been installed."""
    for node in nodes:
        lab.run(node, f"rm -rf {KEY}* /etc/mig/omdiscd.toml.d /var/lib/mig", check=True)
        enter.start_daemon(lab.lab, lab.lab.node(node))
        lab.wait_for(lambda n=node: alive(lab, n) == {n}, what=f"{node} is alone")  # type: ignore[misc]  # mypy cannot type a lambda's default


def alive(lab: LabUnderTest, node: str) -> set[str]:
    """Whom the node sees."""
    try:
        return {n["name"] for n in lab.ask(node, "status")["nodes"] if n["state"] == "alive"}
    except (NoDaemon, Lost):
        return set()


def invited(lab: LabUnderTest, *args: str) -> str:
    """The line that n1 prints."""
    r = lab.run("n1", ["mosctl", "invite", *args], check=True)
    (line,) = r.stdout.splitlines()
    return line


def refused(lab: LabUnderTest, node: str, line: str, status: int = 4) -> str:
    """What the line says that fails on the node; its key is as it was."""
    before = lab.run(node, f"cat {KEY}").stdout
    r = lab.run(node, line)
    assert r.returncode == status, r
    assert lab.run(node, f"cat {KEY}").stdout == before
    first, hint = r.stderr.splitlines()
    assert first.startswith("mosctl join: ") and hint.startswith("  (")
    return str(r.stderr)


@pytest.fixture(scope="module")
def bare() -> Iterator[LabUnderTest]:
    """Nodes that neither multicast nor seeds lead to each other."""
    name = make_name()
    try:
        lab = LabUnderTest(name, "--no-wait", "--set", "multicast=", "--set", "seeds=[]", nodes=3)
        yield lab
    finally:
        subprocess.run([str(sys.prefix) + "/bin/moslab", "--lab", name, "down"], check=True)


@pytest.mark.long
def test_a_pool_in_two_lines(bare: LabUnderTest) -> None:
    lab = bare
    without_pool(lab, *NODES)
    page = (Path(__file__).parents[2] / "docs" / "install.md").read_text().replace("vm", "n")
    r = lab.run("n1", ["mosctl", "invite"], check=True)
    assert len(r.stderr.splitlines()) > 1 and all(f"\n{said}\n" in page for said in r.stderr.splitlines())
    line = r.stdout.rstrip()
    assert re.fullmatch(r"mosctl join [\d.]+:7230 [0-9a-z-]{55}", line)
    assert invited(lab) != line and invited(lab, "--uses", "1", "--minutes", "5") != line
    r = lab.run("n2", line, check=True)
    assert r.stdout == "this machine is in the pool of n1: n1, n2\n" and r.stderr == "" and r.stdout in page
    lab.run("n3", ["sh"], input=line, check=True)
    for node in NODES:
        lab.wait_for(lambda n=node: alive(lab, n) == set(NODES), what=f"{node} sees all")  # type: ignore[misc]  # mypy cannot type a lambda's default
    assert len({n["id"] for n in json.loads(lab.run("n1", ["mosctl", "status", "--json"], check=True).stdout)}) == 3
    assert len({lab.run(n, f"stat -c %a%U {KEY}; cat {KEY}", check=True).stdout for n in NODES}) == 1
    assert lab.run("n2", f"stat -c %a%U {KEY}", check=True).stdout == "600root\n"
    with servant(lab) as s:
        s.move("n2")
        assert where(lab, s.pid) == "n2"
        s.move("n3")

    # who joined is told, and doing it again changes nothing and uses nothing up
    used = json.loads(lab.run("n1", ["mosctl", "invite", "list", "--json"], check=True).stdout)[0]
    assert [re.sub(r" \(.*", "", j) for j in used["joined"]] == ["n2", "n3"]
    assert lab.run("n2", line, check=True).stdout.startswith("this machine was already in the pool of n1: ")
    assert json.loads(lab.run("n1", ["mosctl", "invite", "list", "--json"], check=True).stdout)[0] == used | {
        "left_s": pytest.approx(900, abs=300)
    }

    # each of them finds the pool again after a boot, and may invite as well
    lab.moslab("kill", "n3", check=True)
    lab.moslab("start", "--no-wait", "n3", check=True)
    lab.wait_for(lambda: {"n1", "n2"} <= alive(lab, "n3"), "n3 is back")
    without_pool(lab, "n1")
    other = lab.run("n2", ["mosctl", "invite"], check=True).stdout
    lab.run("n1", other, check=True)


@pytest.mark.thorough
def test_an_invitation_that_is_over_says_so(bare: LabUnderTest) -> None:
    lab = bare
    without_pool(lab, "n2", "n3")
    once, gone, late = invited(lab, "--uses", "1"), invited(lab), invited(lab, "--minutes", "1")
    lab.run("n2", once, check=True)
    assert "the invitation is used up: n2 (" in refused(lab, "n3", once)
    names = [i["name"] for i in json.loads(lab.run("n1", ["mosctl", "invite", "list", "--json"], check=True).stdout)]
    assert lab.run("n1", ["mosctl", "invite", "withdraw", names[-2]], check=True).stdout == f"withdrawn: {names[-2]}\n"
    assert "the invitation was withdrawn" in refused(lab, "n3", gone)
    # its minute passes at once; omdiscd finds what its predecessor has left
    file = lab.path("n1", "/run/mig/trust/invitations.json")
    kept = json.loads(file.read_text())
    kept["invitations"][-1]["ends"] -= 60
    file.write_text(json.dumps(kept))
    lab.moslab("restart-daemon", "--no-wait", "n1", check=True)
    lab.wait_for(lambda: "n1" in alive(lab, "n1"), what="n1 is back")
    said = refused(lab, "n3", late)
    assert "the invitation expired" in said and "mosctl invite" in said
    assert alive(lab, "n3") == {"n3"}


@pytest.mark.thorough
def test_a_wrong_line_is_told_what_is_wrong_with_it(bare: LabUnderTest) -> None:
    lab = bare
    without_pool(lab, "n2", "n3")
    line = invited(lab)
    _, _, where_to, token = line.split()
    addr = where_to.partition(":")[0]
    other = lab.lab.node("n2").addr
    assert "mistyped" in refused(lab, "n3", line[:-1], 2)
    assert "mistyped" in refused(lab, "n3", line[:-1] + ("7" if line[-1] != "7" else "8"), 2)
    assert f"nobody listens on {addr} port 7231" in refused(lab, "n3", f"mosctl join {addr}:7231 {token}")
    assert f"nobody listens on {other} port 7230" in refused(lab, "n3", f"mosctl join {other} {token}")  # it is on loopback only
    assert "is not the address of a node" in refused(lab, "n3", f"mosctl join {addr}:x {token}", 2)
    lab.run("n2", line, check=True)
    assert f"{other} port 7230 is not the node that made this invitation" in refused(lab, "n3", f"mosctl join {other} {token}")
    pid = lab.spawn(
        "n2", ["python3", "-c", "import socket; s = socket.create_server(('', 9999)); c = s.accept()[0]; c.sendall(b'220 hello\\r\\n')"]
    )
    lab.wait_for(lambda: ":9999" in lab.run("n2", "ss -ltn").stdout, what="somebody else listens")
    assert f"the program on {other} port 9999 is not omdiscd" in refused(lab, "n3", f"mosctl join {other}:9999 {token}")
    lab.wait_for(lambda: not lab.alive("n2", pid), what="it has ended")
    assert lab.run("n3", line, uid=1000).returncode == 6
    assert "this is the machine that made the invitation" in refused(lab, "n1", line, 2)


@pytest.mark.thorough
def test_a_port_that_another_program_has_is_told_before_anything_changes(bare: LabUnderTest) -> None:
    lab = bare
    without_pool(lab, "n3")
    line = invited(lab, "--uses", "1")
    addr = lab.lab.node("n3").addr
    hold = f"import socket, time; s = socket.create_server(({addr!r}, 7230)); time.sleep(600)"
    pid = lab.spawn("n3", ["python3", "-c", hold])
    lab.wait_for(lambda: f"{addr}:7230" in lab.run("n3", "ss -ltn").stdout, what="it has the port")
    said = refused(lab, "n3", line)
    assert f"python3 (process {pid}) has port 7230 of this machine" in said
    r = lab.run("n3", ["mosctl", "invite"])
    assert r.returncode == 4 and "has port 7230 of this machine" in r.stderr and not lab.path("n3", KEY).exists()
    lab.signal("n3", pid, 9)
    lab.wait_for(lambda: not lab.alive("n3", pid), what="the port is free")
    lab.run("n3", line, check=True)  # nothing was used up


@pytest.mark.thorough
def test_a_machine_of_another_pool_stays_there_unless_it_is_forced(bare: LabUnderTest) -> None:
    lab = bare
    without_pool(lab, "n2", "n3")
    lab.run("n2", lab.run("n3", ["mosctl", "invite"], check=True).stdout, check=True)
    old = lab.run("n2", f"cat {KEY}", check=True).stdout
    line = invited(lab)
    said = refused(lab, "n2", line, 2)
    assert "is in another pool" in said and "--force" in said
    assert alive(lab, "n2") == {"n2", "n3"}
    r = lab.run("n2", f"{line} --force", check=True)
    kept = re.search(rf"kept in ({KEY}\.[0-9a-f]+)\n", r.stderr)
    assert kept and lab.run("n2", f"cat {kept[1]}; stat -c %a {kept[1]}", check=True).stdout == f"{old}600\n"
    assert r.stdout == "this machine is in the pool of n1: n1, n2\n"


@pytest.mark.thorough
def test_guests_keep_a_machine_in_its_pool(bare: LabUnderTest) -> None:
    lab = bare
    without_pool(lab, "n1", "n2", "n3")
    lab.run("n1", lab.run("n2", ["mosctl", "invite"], check=True).stdout, check=True)
    line = lab.run("n3", ["mosctl", "invite"], check=True).stdout.strip()
    with servant(lab) as s:
        s.move("n2")
        for node in ("n1", "n2"):
            assert "would be lost (1)" in refused(lab, node, f"{line} --force")
        assert s.ask("1 + 1") == 2


SHIFTED = """
import sys, time
real = time.time
time.time = lambda: real() + float(sys.argv[1])
from omtools import mosctl
sys.exit(mosctl.main(sys.argv[2:]))
"""


@pytest.mark.parametrize(("ahead", "told"), some([(86400 * 1.5, "36 hours behind"), (2, "")], (2, ""), others=pytest.mark.thorough))
@pytest.mark.thorough
def test_a_clock_that_is_wrong_is_told_and_ends_no_invitation(bare: LabUnderTest, ahead: float, told: str) -> None:
    """All nodes of a lab have one clock: the command's own goes wrong."""
    lab = bare
    without_pool(lab, "n2")
    words = invited(lab, "--minutes", "1").split()[1:]
    r = lab.run("n2", [sys.executable, "-c", SHIFTED, str(ahead), *words], check=True)
    assert r.stdout.startswith("this machine is in the pool of n1")
    assert (f"the clock of n1 is {told} that of this machine" in r.stderr and "timedatectl" in r.stderr) if told else not r.stderr


@pytest.mark.thorough
def test_nothing_of_an_invitation_is_in_a_log(bare: LabUnderTest) -> None:
    lab = bare
    without_pool(lab, "n2")
    line = invited(lab)
    lab.run("n2", line, check=True)
    token = line.split()[-1]
    (key,) = keys.load(lab.path("n1", KEY))
    secrets = (token.encode(), token.replace("-", "").encode(), key, key.hex().encode())
    for node in ("n1", "n2"):
        found = [f for d in ("run", "var/log", "var/lib/mig", "etc") for f in lab.path(node, d).rglob("*") if _has_any(f, secrets)]
        assert found == [lab.path(node, KEY)]


def _has_any(file: Path, secrets: Iterable[bytes]) -> bool:
    """False for what is no plain file, or has gone by now."""
    try:
        contents = file.read_bytes() if file.is_file() else b""
    except FileNotFoundError:
        return False
    return any(secret in contents for secret in secrets)
