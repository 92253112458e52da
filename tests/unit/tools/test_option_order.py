"""Options may stand anywhere between the positional arguments of a command, and may be abbreviated."""

import pytest
from omdiscd import command as omdiscd
from omtools import migrate, mosctl, mosmon, mosps
from omtools.moslab import cli as moslab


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


PROGRAMS = {"omdiscd": omdiscd, "migrate": migrate, "mosctl": mosctl, "mosmon": mosmon, "mosps": mosps, "moslab": moslab}
RELEASED = {
    "omdiscd": "--check-config --debug --print-config --print-unit --version",
    "migrate": "--checkpoint --dry-run --free --json --limit --mode --own-sockets --timeout --version",
    "mosps": "--all --json --version",
    "mosctl": "--version",
    "mosctl events": "--follow --json --pool --since",
    "mosctl recover": "--force --json",
    "mosctl expel": "--fast --json",
    "mosctl setup": "--check --json",
    "mosctl invite": "--json --minutes --uses",
    "mosctl join": "--force --json",
    "mosmon": "--version --view",
    "moslab": "--lab --version",
    "moslab up": "--cpus --hide --link --no-wait --set --speed",
    "moslab run": "--user",
    "moslab spawn": "--user",
    "moslab start": "--no-wait",
    "moslab restart-daemon": "--no-wait",
}
"""The long options of version 0.1, besides --help and commands that have only --json."""


@pytest.mark.parametrize("command", RELEASED)
def test_a_new_option_takes_no_abbreviation_from_an_old_one(command):
    program, *verb = command.split()
    parser = PROGRAMS[program].parser()
    if verb:
        parser = parser._subparsers._group_actions[0].choices[verb[0]]
    options = ["--help", *RELEASED[command].split()]
    for option in options:
        for short in (option[:n] for n in range(3, len(option))):
            if sum(other.startswith(short) for other in options) == 1:
                assert [match[1] for match in parser._get_option_tuples(short)] == [option], "see output._NEWER_OPTIONS"


def test_expel_fast_and_for():
    assert mosctl.parser().parse_args(["expel", "--f"]).fast and mosctl.parser().parse_args(["expel", "--fo", "slurm"]).name == "slurm"
