"""A guest and its cgroups at home, without systemd, in each hierarchy that this machine has (v2's limits: kernel/test_cgroup_limits.py)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from mig.errors import CannotMove
from mig.kernel import mounts
from tests.cluster.conftest import LabUnderTest
from tests.support.lab.helpers import servant

LIMITS = {"memory": ("memory.limit_in_bytes", 96 << 20), "pids": ("pids.max", 4), "cpu": ("cpu.cfs_quota_us", 40_000)}
V1 = [c for c in LIMITS if any(m.kind == "cgroup" and c in m.options for m in mounts.mounted())]
V2 = "$(findmnt -rno TARGET -t cgroup2)"
FORKS = """
import os, time
def forks():
    children = []
    try:
        while len(children) < 10:
            children.append(os.fork() or time.sleep(1000))
    except BlockingIOError:
        pass
    for child in children:
        os.kill(child, 9)
        os.waitpid(child, 0)
    return len(children)
"""


@pytest.fixture
def pool(own_lab: Callable[..., LabUnderTest]) -> Iterator[Any]:
    """Two nodes that have mounted the v1 hierarchies; the groups named as the lab are removed afterwards."""
    lab = own_lab("--set", "auto=none", nodes=2)
    for node in ("n1", "n2"):
        for c in set(V1) - {"cpu"}:
            lab.run(node, f"mkdir /sys/fs/cgroup/{c} && mount -t cgroup -o {c} cgroup /sys/fs/cgroup/{c}", check=True)
    yield lab
    for c in V1:
        group = lab.path("n1", f"/sys/fs/cgroup/{c}/{lab.name}")
        lab.wait_for(lambda c=c, group=group: not lab.run("n1", f"rmdir /sys/fs/cgroup/{c}/{lab.name}").returncode or not group.exists())


def confine(lab: Any, pid: int) -> None:
    lab.run("n1", f"mkdir {V2}/{lab.name} && echo {pid} >{V2}/{lab.name}/cgroup.procs", check=True)
    for c in V1:
        file, value = LIMITS[c]
        group = f"/sys/fs/cgroup/{c}/{lab.name}"
        lab.run("n1", f"mkdir {group} && echo {value} >{group}/{file} && echo {pid} >{group}/cgroup.procs", check=True)


def groups(lab: Any, node: str, pid: int | str) -> dict[str, str]:
    """By controller; "" for v2."""
    lines = (line.split(":", 2) for line in lab.run(node, ["cat", f"/proc/{pid}/cgroup"], check=True).stdout.splitlines())
    return {c: group for _, names, group in lines for c in names.split(",") if c in ("", *V1)}


def running(lab: Any, node: str) -> str:
    """The pid of the guest there."""
    return str(lab.run(node, "pgrep -n -f '[s]ervant.py'", check=True).stdout.strip())


def on_host(lab: Any) -> dict[str, int]:
    """The guest's v1 limits on n2."""
    where = groups(lab, "n2", running(lab, "n2"))
    texts = {c: lab.run("n2", ["cat", f"/sys/fs/cgroup/{c}{where[c].partition('/mig-age')[0]}/{LIMITS[c][0]}"]).stdout.strip() for c in V1}
    return {c: int(text) for c, text in texts.items() if text.isdigit()}


@pytest.mark.thorough
def test_limits_go_along_and_the_groups_take_it_back(pool: Any) -> None:
    with servant(pool) as s:
        s.do(FORKS)
        confine(pool, s.pid)
        before = groups(pool, "n1", s.pid)
        s.move("n2")
        assert groups(pool, "n1", s.pid) == before
        pool.wait_for(lambda: on_host(pool) == {c: LIMITS[c][1] for c in V1}, "the limits hold on the host")
        if "pids" in V1:
            assert s.ask("forks()") == 3
            pool.run("n1", f"echo 8 >/sys/fs/cgroup/pids/{pool.name}/pids.max", check=True)
            pool.wait_for(lambda: on_host(pool)["pids"] == 8, "a change follows it")
        there = groups(pool, "n2", running(pool, "n2"))
        s.move("home")
        now = groups(pool, "n1", running(pool, "n1"))
        assert now.pop("").startswith(f"{before.pop('')}/")
        assert {c: group.partition("/mig-age")[0] for c, group in now.items()} == before
        pool.wait_for(lambda: not any(pool.path("n2", f"/sys/fs/cgroup/{c}{there[c]}").exists() for c in V1), "the host keeps no group")
    pool.wait_for(lambda: not pool.run("n1", f"rmdir {V2}/{pool.name}").returncode, "nothing is left in its group")


@pytest.mark.thorough
def test_a_tree_that_spans_groups_does_not_move(lab: Any) -> None:
    with servant(lab) as s:
        s.do("import os, time; child = os.fork() or time.sleep(1000)")
        child = s.ask("child")
        lab.run("n1", f"mkdir {V2}/other && echo {child} >{V2}/other/cgroup.procs", check=True)
        try:
            with pytest.raises(CannotMove) as refused:
                lab.ask("n1", "migrate", pid=s.pid, to="n2")
            assert f"its process {child} (python3) is in another cgroup" in refused.value.reasons[0]
        finally:
            s.do("os.kill(child, 9); os.waitpid(child, 0)")
            lab.wait_for(lambda: not lab.run("n1", f"rmdir {V2}/other").returncode, "the group is removed")
