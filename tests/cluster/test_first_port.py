"""A guest that has not used the network yet is reachable as soon as it has announced its port."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest

SERVER = """
import os, socket, sys
kind, way = sys.argv[1:]
s = socket.socket(socket.AF_INET, getattr(socket, kind))
s.settimeout(60)
s.bind(('', 0))
if s.type == socket.SOCK_STREAM:
    open('bound', 'w').close()
    s.listen()
port = s.getsockname()[1]
os.symlink(str(port), 'port') if way == 'file' else print(port, flush=True)
sys.exit((s.accept()[0] if s.type == socket.SOCK_STREAM else s).recv(9) != b'hello')
"""
CLIENT = """
import os, socket, subprocess, sys, tempfile, time
server, kind, way = sys.argv[1:]
with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    r, w = os.pipe()
    guest = subprocess.Popen(['mosrun', '-N', 'n2', sys.executable, '-c', server, kind, way], stdout=w, stdin=subprocess.DEVNULL)
    if way != 'shared pipe':
        os.close(w)
    while way == 'file' and not os.path.islink('port'):
        time.sleep(0.001)
    with socket.socket(socket.AF_INET, getattr(socket, kind)) as s:
        try:
            s.connect(('127.0.0.1', int(os.readlink('port') if way == 'file' else os.read(r, 9))))
            s.send(b'hello')
            print(guest.pid, guest.wait())
        finally:
            guest.kill()
"""


@pytest.mark.parametrize("kind", ["SOCK_STREAM", "SOCK_DGRAM"])
@pytest.mark.parametrize("way", ["pipe", "shared pipe", "file"])
def test_a_client_that_hears_of_the_port_reaches_it(lab: LabUnderTest, kind: str, way: str) -> None:
    done = lab.run("n1", ["/usr/bin/python3", "-c", CLIENT, SERVER, kind, way], 1000)
    assert done.stderr == ""
    pid, status = map(int, done.stdout.split())
    assert status == 0 and lab.events("n1", kind="move", pid=pid)
