"""``mosps --pool`` lists every process once, from any node."""

from __future__ import annotations

import json
import signal
from typing import Any

import pytest

from tests.support.lab.helpers import migrate
from tests.support.lab.logins import seen_from


@pytest.mark.thorough
def test_a_third_node_lists_a_guest_once_and_names_a_silent_node(lab: Any) -> None:
    pid = lab.spawn("n1", ["sleep", "1000"])
    migrate(lab, pid, "n2")

    def listed(uid: int, *options: str) -> tuple[list[str], str]:
        done = lab.run("n3", ["mosps", "--pool", "--json", *options], uid, check=True)
        return [r["where"] for r in json.loads(done.stdout) if (r["home"], r["pid"]) == ("n1", pid)], done.stderr

    lab.wait_for(lambda: listed(1000) == (["n2"], ""), "its user sees it")
    lab.wait_for(lambda: listed(1001) == ([], ""), "another user does not see it")
    lab.wait_for(lambda: listed(1001, "-a") == (["n2"], ""), "another user sees it with -a")

    lab.signal("n1", lab.daemon_pid("n1"), signal.SIGKILL)
    lab.wait_for(lambda: not lab.daemon_pid("n1"), "the omdiscd of its home has exited")
    warning = listed(1000)[1]
    dead = seen_from(lab, "n3", "n1")["state"] == "dead"  # a dead node is not asked
    assert "mosps: n1 does not answer; the list may be incomplete\n" in warning or dead
    lab.wait_for(lambda: listed(1000)[0] == ["n2"], "its host reports it while its home is silent")
