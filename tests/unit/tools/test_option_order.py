"""Options may stand anywhere between the positional arguments of a command."""

import pytest
from omtools import migrate, mosctl


@pytest.mark.parametrize("option", ["--json", "--dry-run", "--free", "--timeout 60", "--mode full", "--json --limit 10"])
def test_options_of_migrate(option):
    orders = (f"{option} 17 n2", f"17 {option} n2", f"17 n2 {option}")
    first, *others = (migrate.parser().parse_args(line.split()) for line in orders)
    assert (first.pid, first.to) == (17, "n2")
    assert others == [first, first]


def test_a_checkpoint_needs_no_node():
    parsed = migrate.parser().parse_args(["17", "--checkpoint", "--json"])
    assert (parsed.pid, parsed.to, parsed.checkpoint) == (17, None, True)


@pytest.mark.parametrize("line", ["checkpoints drop JOB", "invite withdraw NAME", "key install FILE"])
def test_options_of_mosctl(line):
    words = line.split()
    last = mosctl.parser().parse_args([*words, "--json"])
    for at in range(1, len(words)):
        assert mosctl.parser().parse_args([*words[:at], "--json", *words[at:]]) == last
