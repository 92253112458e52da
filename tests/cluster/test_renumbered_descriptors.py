"""A process keeps the pipes and files that it shares, although it renumbers their descriptors while it is inspected, as shells do."""

from __future__ import annotations

import shlex
from typing import Any

import pytest

pytestmark = pytest.mark.thorough

READER = """
import os, signal, time
signals, fd = [], os.dup(0)
os.close(0)
signal.signal(signal.SIGUSR1, lambda *_: signals.append(1))
open("ready", "w").close()
while not signals: time.sleep(0.01)
while len(signals) < 2:
    fd, old = os.dup2(fd, 100 + (fd + 1) % 499), fd
    os.close(old)
print(os.read(fd, 2).decode().strip() or "end of file")
"""
SETUP = f"""
cd "$(mktemp -d)"; trap 'rm -r "$PWD"' EXIT; echo {shlex.quote(READER)} > reader
await() {{ until test -e $1; do sleep 0.05; done; }}
"""
INPUTS = {"pipe": "exec 5< <(await go; seq 2)", "file": "seq 2 > input; exec 5< input"}


@pytest.mark.parametrize(("given", "first"), [("pipe", "migrate $! n2 >&2"), ("pipe", ":"), ("file", ":")])
def test_it_moves_with_its_input_or_stays(lab: Any, given: str, first: str) -> None:
    moves = f"{first}; kill -USR1 $!; for node in n3 n2 n3; do migrate $! $node >&2; done; touch go; kill -USR1 $!"
    said = lab.run("n1", f"{SETUP}{INPUTS[given]}; python3 -S reader <&5 5<&- & await ready; {moves}; wait $! && cat <&5", 1000, check=True)
    assert said.stdout == "1\n2\n", said.stderr


def test_so_it_does_if_only_a_sibling_shares_the_file(lab: Any) -> None:
    start = f"{INPUTS['file']}; {{ await read; cat <&5; }} & python3 -S reader <&5 5<&- & exec 5<&-; await ready"
    moves = "kill -USR1 $!; for node in n3 n2 n3; do migrate $! $node >&2; done; kill -USR1 $!"
    said = lab.run("n1", f"{SETUP}{start}; {moves}; wait $!; touch read; wait", 1000, check=True)
    assert said.stdout == "1\n2\n", said.stderr
