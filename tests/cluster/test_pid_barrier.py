"""A program at home finds the process whose PID a guest has told it, however young that is."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest

CHECKER = """
import os, pty, re, socket, subprocess, sys, tempfile

def found():
    for name in os.listdir():
        if name.startswith('lock'):
            yield name + (os.readlink(name) if os.path.islink(name) else '' if os.path.isdir(name) else open(name).read())

def told():
    while not (number := re.search(r'\\d{3,}', receive())):
        assert guest.poll() is None
    return int(number[0])

way, script, options = sys.argv[1], sys.argv[2], sys.argv[3:]
with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    reader, writer = pty.openpty() if way == 'terminal' else os.pipe()
    server = socket.socket(type=socket.SOCK_DGRAM if way == 'udp' else socket.SOCK_STREAM)
    server.bind(('127.0.0.1', 0))
    way == 'tcp' and server.listen()
    receive = {
        'file': lambda: ' '.join(found()),
        'tcp': lambda: server.accept()[0].recv(99).decode(),
        'udp': lambda: server.recv(99).decode(),
    }.get(way, lambda: os.read(reader, 1 << 16).decode())
    loop = 'for i in 1 2 3 4 5; do bash -c "$0; while [ ! -e seen$i ]; do :; done; kill \\\\$! 2>&- || :"; done'
    command = ['mosrun', *options, 'sh', '-c', loop, script.replace('PORT', str(server.getsockname()[1]))]
    guest = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=writer)
    way == 'shared pipe' or os.close(writer)
    alive = 0
    for i in range(1, 6):
        alive += os.path.exists(f'/proc/{told()}')
        subprocess.run('rm -rf lock*', shell=True, check=True)
        open(f'seen{i}', 'w').close()
    print(guest.pid, alive, guest.wait())
"""
CASES = {
    "its own": ("file", "echo $$ >lock"),
    "json": ("file", """echo '{"host": "a", "pid": '$$'}' >lock"""),
    "a pipe": ("pipe", "echo started $$"),
}
FURTHER_CASES = {
    "renamed": ("file", "printf '%10d host' $$ >new; mv new lock"),
    "a second line": ("file", "{ echo host; echo $$; } >lock"),
    "a link": ("file", "ln -s user@host.$$:a lock"),
    "a name": ("file", "mkdir lock.$$"),
    "of a grandchild": ("file", "sleep 60 & echo $! >lock"),
    "a busy pipe": ("pipe", "head -c 1M /dev/zero; echo $$"),
    "a shared pipe": ("shared pipe", "echo $$"),
    "a busy shared pipe": ("shared pipe", "head -c 1M /dev/zero; echo $$"),
    "a terminal": ("terminal", "echo $$"),
    "tcp": ("tcp", "echo $$ >/dev/tcp/127.0.0.1/PORT"),
    "udp": ("udp", "echo $$ >/dev/udp/127.0.0.1/PORT"),
}


def check(lab: LabUnderTest, case: tuple[str, str], *options: str) -> None:
    done = lab.run("n1", ["/usr/bin/python3", "-c", CHECKER, *case, *options], 1000, check=True)
    pid, alive, status = map(int, done.stdout.split())
    assert (alive, status, done.stderr) == (5, 0, "")
    assert [e["outcome"] for e in lab.events("n1", kind="move", pid=pid)] == ["arrived"]


@pytest.mark.parametrize("name", [*CASES, *(pytest.param(name, marks=pytest.mark.thorough) for name in FURTHER_CASES)])
def test_a_young_child_exists_once_its_pid_is_known(lab: LabUnderTest, name: str) -> None:
    check(lab, (CASES | FURTHER_CASES)[name], "-N", "n2")


@pytest.mark.thorough
@pytest.mark.parametrize("place", [["-N", "n2"], ["-h"]], ids=["on a host", "at home"])
def test_so_does_that_of_a_job_with_checkpoints(lab: LabUnderTest, place: list[str]) -> None:
    check(lab, CASES["json"], "-q", "-A", "1h", *place)
