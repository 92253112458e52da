"""A program at home finds the process that a guest has named in a PID file, however young that is."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.support.lab.helpers import migrate, servant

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


def test_a_pid_file_waits_for_the_memory_of_the_first_move(lab: LabUnderTest) -> None:
    """Until that has arrived, the frozen originals of the tree stand where its deputies will be."""
    with servant(lab) as guest, servant(lab) as at_home:
        guest.do("r, w = os.pipe()\nif not os.fork(): os.close(w); heap = os.urandom(1 << 20) * 256; os._exit(len(os.read(r, 1)))")
        guest.do("heap, home = os.urandom(1 << 20) * 512, os.stat('/').st_dev; lock = f'/var/tmp/lock-{os.getpid()}'")
        guest.do("def start():\n while os.stat('/').st_dev == home: time.sleep(0.01)\n return subprocess.Popen(['sh', '-c', script]).pid")
        guest.do("script = f'echo $$ >{lock}.new; mv {lock}.new {lock}; while [ -e {lock} ]; do sleep 0.1; done'")
        at_home.do(f"lock = '/var/tmp/lock-{guest.pid}'\ndef check():\n while not os.path.exists(lock): time.sleep(0.001)")
        at_home.begin("check() or os.path.exists(f'/proc/{int(open(lock).read())}')")
        guest.begin("start()")
        migrate(lab, guest.pid, "n2", mode="post-copy")
        assert at_home.answer()
        at_home.do("os.unlink(lock)")
