"""A program at home finds the process that a guest has named in a PID file, however young that is."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest

CHECKER = """
import os, subprocess, sys, tempfile
with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    script = 'for i in 1 2 3 4 5; do sh -c "$0"; done'
    guest = subprocess.Popen(['mosrun', '-N', 'n2', 'sh', '-c', script, sys.argv[1]], stdin=subprocess.DEVNULL)
    alive = 0
    for _ in range(5):
        while not (os.path.lexists('lock') and (text := os.readlink('lock') if os.path.islink('lock') else open('lock').read())):
            assert guest.poll() is None
        alive += os.path.exists(f'/proc/{int(text.split()[0])}')
        os.unlink('lock')
    print(guest.pid, alive, guest.wait())
"""
HOLD = "while [ -e lock ] || [ -L lock ]; do :; done"
SCRIPTS = {
    "its own": f"echo $$ >lock; {HOLD}",
    "renamed": f"printf '%10d host' $$ >new; mv new lock; {HOLD}",
    "a link": f"ln -s $$ lock; {HOLD}",
    "of a grandchild": f"sleep 60 & echo $! >lock; {HOLD}; kill $!",
}


@pytest.mark.parametrize("script", SCRIPTS.values(), ids=list(SCRIPTS))
def test_a_young_childs_pid_file_is_not_stale(lab: LabUnderTest, script: str) -> None:
    done = lab.run("n1", ["/usr/bin/python3", "-c", CHECKER, script], 1000, check=True)
    pid, alive, status = map(int, done.stdout.split())
    assert (alive, status) == (5, 0) and lab.events("n1", kind="move", pid=pid)
