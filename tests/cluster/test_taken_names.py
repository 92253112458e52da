"""A guest's mkdir, symlink, mknod or link succeeds even if a program at home takes the new name at once, as a spool's consumer does."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest

PRODUCER = """
import os
open('original', 'w').close()
calls = {'mkdir': os.mkdir, 'symlink': lambda to: os.symlink('a', to), 'mkfifo': os.mkfifo, 'link': lambda to: os.link('original', to)}
failed = set()
for name, call in calls.items():
    for i in range(50):
        try:
            call(f'new/{name}{i}')
        except OSError as e:
            failed.add((name, e.strerror))
print(sorted(failed))
"""
# its priority on the file server's CPU puts it between the server's call and its lookup of the new name
CONSUMER = """
import ctypes, os, subprocess, sys, tempfile

def consume(cpu):
    os.sched_setaffinity(0, [cpu])
    os.nice(-20)
    libc.inotify_add_watch(events := libc.inotify_init(), b'new', 0x100)
    while data := os.read(events, 32):
        name = data[16:].rstrip(b'\\0').decode()
        try:
            os.mkdir(f'taken/{name}')
        except FileExistsError:  # the other CPU's consumer has it
            continue
        os.rename(f'new/{name}', f'taken/{name}/it')
        if sys.argv[1] == 'replaced':
            open(f'taken/{name}~', 'w').close()
            os.rename(f'taken/{name}~', f'new/{name}')

libc = ctypes.CDLL(None)
with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    for name in ('.', 'new', 'taken'):
        os.makedirs(name, exist_ok=True)
        os.chown(name, 1000, 1000)
    consumers = []
    for cpu in os.sched_getaffinity(0):
        if not (pid := os.fork()):
            consume(cpu)
        consumers.append(pid)
    try:
        subprocess.run(['mosrun', '-q', *sys.argv[2:]], user=1000, group=1000, extra_groups=[], check=True)
    finally:
        for pid in consumers:
            os.kill(pid, 9)
            os.waitpid(pid, 0)
    print(len(os.listdir('taken')) > 100)
"""


@pytest.mark.parametrize(
    ("fate", "options"),
    [("renamed", []), *(pytest.param(*case, marks=pytest.mark.thorough) for case in [("replaced", []), ("renamed", ["-A", "1h"])])],
)
def test_the_call_that_created_the_name_succeeds(lab: LabUnderTest, fate: str, options: list[str]) -> None:
    done = lab.run("n1", ["/usr/bin/python3", "-c", CONSUMER, fate, "-N", "n2", *options, "/usr/bin/python3", "-c", PRODUCER], check=True)
    assert (done.stdout, done.stderr) == ("[]\nTrue\n", "")
