"""Helpers appear in ``ps`` under their own names."""

from __future__ import annotations

from tests.support.lab.helpers import migrate


def test_no_helper_of_a_guest_is_called_python(lab):
    migrate(lab, lab.spawn("n1", ["sleep", "600"]), "n2")
    for node, expected in (("n1", {"mig-agent", "mig-fileserver"}), ("n2", {"mig-keeper", "mig-cell"})):
        rows = lab.run(node, ["ps", "-e", "-o", "comm=,args="], check=True).stdout.splitlines()
        names = {row.split()[0] for row in rows if any(s in row for s in (" -m mig.", " -m omdiscd.guests.", " mig-cell "))}
        assert names >= {"mig-forkserver", *expected}
        assert not [name for name in names if not name.startswith("mig-")]


def test_the_agent_and_the_file_server_share_one_relay(lab):
    pid = lab.spawn("n1", ["sleep", "600"])
    migrate(lab, pid, "n2")
    agent = lab.run("n1", ["pgrep", "-f", f"mig[.]agent[.]main --pid {pid}( |$)"], check=True).stdout.split()[0]
    assert lab.run("n1", ["pgrep", "-c", "-s", agent, "-x", "mig-relay"]).stdout == "1\n"
