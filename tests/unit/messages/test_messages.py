"""Messages travel as they always did: nodes of older versions read them, and theirs are read."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from mig import wire
from mig.messages import (
    cell,
    cell_network,
    cell_queries,
    cell_setup,
    control,
    departure,
    file_server,
    fileserver_queries,
    home,
    keeper_orders,
    migration,
    orders,
    pager,
    units,
    watch,
)
from mig.messages.message import Message, read
from mig.model import GuestState, NodeInfo, ProcessFacts

HOME = NodeInfo(id=1, name="n1", addr="10.0.0.1", port=7230)
FACTS = ProcessFacts(
    pid=17, start=5, boot="b", comm="awk", uid=1000, gid=1000, ppid=1, pgid=17, sid=1, tty_nr=0, tpgid=-1, tree=[17], tids=[17]
)
MOVE = {
    "op": "move", "to": dataclasses.asdict(HOME), "mode": "remote", "timeout": 60.0, "reason": "user 0 asked", "auto": False,
    "memory": "auto", "limit_bps": 0, "hold_s": 600.0,
}  # fmt: skip
HOMES_PART = {
    "op": "prepare", "v": 1, "mid": "1-17-99", "epoch": 2, "mode": "remote", "home": dataclasses.asdict(HOME), "agent": ["10.0.0.1", 4001],
    "files": ["10.0.0.1", 4002], "token": b"secret", "nmigs": 2, "hold_s": 0.0, "store": False,
}  # fmt: skip


def travelled(m: Message) -> Any:
    return wire.unpack(wire.pack(m.to_map())[4:])


def test_an_order_to_move_is_what_it_was() -> None:
    order = orders.Move(to=HOME, timeout=60.0, reason="user 0 asked", hold_s=600.0)
    assert travelled(order) == MOVE | {"stretch": False}
    assert orders.Move.from_map(MOVE) == order
    held = dataclasses.replace(order, frozen=True, cgroup="/sys/fs/cgroup/x")
    assert travelled(held) == MOVE | {"stretch": False, "frozen": True, "cgroup": "/sys/fs/cgroup/x"}


def test_a_request_to_prepare_is_what_it_was() -> None:
    part = migration.HomesPart(
        mid="1-17-99", epoch=2, home=HOME, agent=("10.0.0.1", 4001), files=("10.0.0.1", 4002), token=b"secret", nmigs=2, home_decides=True
    )
    assert travelled(part) == HOMES_PART | {"home_decides": True}
    ours = migration.SourcesPart(facts=FACTS)
    assert travelled(ours) == {"op": "prepare", "facts": dataclasses.asdict(FACTS), "used": [], "memory": {}}

    oldest = HOMES_PART | {"facts": dataclasses.asdict(FACTS)}
    asked = migration.Prepare.from_map(oldest | {"a newer field": 1})
    assert (asked.mid, asked.home, asked.agent, asked.facts) == ("1-17-99", HOME, ("10.0.0.1", 4001), FACTS)
    assert not asked.home_decides and not asked.used and not asked.memory_source


def test_an_old_answer_has_defaults() -> None:
    assert migration.Prepared.from_map({"op": "prepared"}).restores == 0
    assert migration.Running.from_map({"op": "running", "host_pid": 5}).cpu_ms == 0
    assert travelled(migration.Ready()) == {"op": "ready"}


@pytest.mark.parametrize(
    "wrong",
    [{"epoch": "2"}, {"epoch": True}, {"token": "text"}, {"agent": ["10.0.0.1"]}, {"agent": "10.0.0.1"}, {"home": 1}, {"mid": None}],
)
def test_what_is_no_message_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(TypeError):
        migration.HomesPart.from_map(HOMES_PART | wrong)


def test_each_message_between_keeper_and_home_is_listened_to() -> None:
    heard = {"the keeper": (*home.NEWS, *home.QUESTIONS), "the agent": home.FROM_AGENT}
    for by, kinds in heard.items():
        assert len({k.op for k in kinds}) == len(kinds), "one word has one meaning"
        assert {k.by for k in kinds} == {by}
    every = [k for module in (home, cell_setup, cell_network, cell_queries, departure) for k in vars(module).values()]
    answers = {a for k in every if isinstance(k, type) and issubclass(k, Message) for a in k.answered}
    for k in every:
        if isinstance(k, type) and issubclass(k, Message) and k not in (Message, home.Hello, units.Cgroups):  # the last is only a field
            assert k in answers or k in heard[k.by], k


def test_what_a_keeper_tells_is_what_it_was() -> None:
    assert travelled(home.Running(host_pid=5, proxied=[1, 2])) == {
        "op": "running", "host_pid": 5, "proxied": [1, 2], "answers": False, "offers": False,
    }  # fmt: skip
    assert travelled(home.Hello(token=b"t", epoch=1, kind="channel", id=3)) == {"token": b"t", "epoch": 1, "kind": "channel", "id": 3}
    assert travelled(home.Memory(bytes=7)) == {"op": "memory", "bytes": 7}
    assert travelled(home.Exit(status=9, positions={0: 4096})) == {"op": "exit", "status": 9, "positions": {0: 4096}}
    assert read({"op": "exit", "status": 9}, *home.NEWS) == home.Exit(status=9)
    assert read({"op": "from a newer version"}, *home.NEWS) is None


def test_what_a_pager_is_told_is_what_it_was() -> None:
    """The keeper may be one that an older version has started."""
    begin = {"socket": "/w/lazy-pages.socket", "cell": "/c", "keeper": 7, "node": 2, "addr": "10.0.0.2", "port": 4001, "token": b"t"}
    adopt = {"guardian": 9, "log": 5, "processes": [[0, 4711, [[4096, 8192]]]], "pushing": True, "whole": False}
    assert travelled(pager.Begin.from_map(begin)) == begin
    assert travelled(pager.Begin.from_map(begin | {"adopt": adopt})) == begin | {"adopt": adopt}
    assert read({"op": "whole", "faults": 3}, *pager.NEWS) == pager.Whole(faults=3)


def test_what_omdiscd_and_its_agents_and_keepers_say_is_what_it_was() -> None:
    """They may be of different versions."""
    row = GuestState(role="keeper", pid=17, home="n1", where="n2", state="running")
    state = {"op": "state", "state": dataclasses.asdict(row)}
    assert travelled(watch.State(state=row)) == state
    older = {k: v for k, v in state["state"].items() if k not in ("uses", "holder")} | {"of a newer one": 1}
    assert read({"op": "state", "state": older}, *watch.NEWS) == watch.State(state=row)
    costs = {"op": "costs", "total_ms": 2500.0, "rss": 4096, "pause_ms": 50.0, "bytes": 7, "rounds": 1, "mode": "full", "cpu_ms": 9}
    assert travelled(watch.Costs.from_map(costs)) == costs
    assert read({"op": "costs", "total_ms": 2500.0}, *watch.NEWS) == watch.Costs(total_ms=2500.0)
    assert travelled(orders.Lock(on=True)) == {"op": "lock", "on": True}
    assert travelled(keeper_orders.Unshelve()) == {"op": "unshelve"}
    assert read({"op": "shelve", "id": 3}, *keeper_orders.ORDERS) == keeper_orders.Shelve()
    assert read({"op": "failed", "id": 3}, *orders.ANSWERS) == watch.Failed()
    assert read({"op": "node", "name": "n2", "state": "dead"}, *orders.ORDERS) == orders.Node(name="n2", state="dead")
    moved = {"op": "moved", "ok": True, "result": {"pid": 17, "from": "n1", "to": "n2"}}
    assert travelled(orders.Moved.from_map(moved)) == moved


def test_what_is_said_on_one_machine_is_what_it_was() -> None:
    guest = {"uid": 1000, "gid": 1000, "uids": [1000], "gids": [1000], "privileged": False}
    for words, kinds in (
        ({"op": "guest", "guest": guest}, file_server.ORDERS),
        ({"op": "names", "back": False, "done": True}, file_server.ORDERS),
        ({"op": "let go", "file": [64768, 5]}, file_server.ORDERS),
        ({"op": "used", "id": 1, "file": [64768, 5], "path": "/x", "pid": -1}, fileserver_queries.QUESTIONS),
        ({"op": "restore", "alternatives": [1], "lazy": False}, (cell.Restore,)),
        ({"group": 17}, (cell.Foreground,)),
        ({"on": False}, (cell.Foreground,)),
        ({"op": "exited", "status": 9, "utime": 0.5, "stime": 0.25}, cell.NEWS),
        ({"op": "lock", "pid": 17}, (control.Lock,)),
    ):
        m = read(words, *kinds)
        assert m is not None and travelled(m) == words


def test_parts_of_a_request_are_looked_at() -> None:
    assert control.Job.from_map({"pid": 5, "flags": {"best": True, "newer": 1}}).flags == control.Flags(best=True)
    for flags in ([], "best", {"best": 1}, {"nodes": "n2"}):
        with pytest.raises(TypeError):
            control.Job.from_map({"pid": 5, "flags": flags})
