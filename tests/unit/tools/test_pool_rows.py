"""The rows that home and host report for one process become one."""

from __future__ import annotations

from typing import Any

from omtools.pool_rows import merge

from mig.model import GuestState


def row(role: str, where: str, state: str = "running", home: str = "n1", **more: Any) -> dict[str, Any]:
    return GuestState(role, 17, home, where, state, **more).to_map()


def test_home_decides_where_it_runs_and_the_host_adds_its_pid() -> None:
    left, host = row("keeper", "n2", "holding", host_pid=5), row("keeper", "n3", host_pid=6, cantmove=["a device"])
    (merged,) = merge([left, row("agent", "n3", locked=True), host])
    assert (merged["where"], merged["host_pid"], merged["locked"], merged["cantmove"]) == ("n3", 6, True, ["a device"])


def test_the_pid_of_a_former_host_is_not_used() -> None:
    (merged,) = merge([row("keeper", "n2", host_pid=5), row("agent", "n3")])
    assert (merged["where"], merged["host_pid"]) == ("n3", 0)


def test_without_home_the_host_that_runs_it_is_listed() -> None:
    assert [r["where"] for r in merge([row("keeper", "n2", "holding", since=9.0), row("keeper", "n3")])] == ["n3"]


def test_equal_pids_of_different_homes_are_different_processes() -> None:
    assert [r["home"] for r in merge([row("job", "n2", home="n2"), row("job", "n1")])] == ["n1", "n2"]
