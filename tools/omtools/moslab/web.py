"""``moslab up --web``: Cockpit with the pool's page, run in n1 and reached on the machine's loopback.

The listening socket is created on the machine and handed to cockpit-ws as systemd would hand it, so the lab needs no route to the outside.
Cockpit, the page and the account exist only on the nodes' disks.
"""

from __future__ import annotations

import http.client
import os
import pwd
import secrets
import shlex
import socket
import sys
import tempfile
from pathlib import Path

from mig import paths
from mig.errors import MigError
from mig.kernel.fullio import write_all
from omtools.moslab import enter, init, ready
from omtools.moslab.lab import Lab, Node
from omtools.setup import cockpit
from omtools.setup.base import SetupError
from omtools.web import install

USER = "moslab"
_FIRST_UID = 2000
_LOG = f"{init.STATE}/cockpit.log"
_ANSWER_S = 120.0

_WELCOME = """\
address:  {url}
user:     {user}
password: {password}
Start a job to move: moslab --lab {lab} spawn n1 -u {user} -- mosrun sha256sum /dev/zero"""
_UNPACK = """
for d in usr etc lib bin sbin; do [ ! -d {tree}/$d ] || cp -a --remove-destination {tree}/$d/. /$d/; done
ldconfig
"""
_CONFIGURE = """
mkdir -p /etc/cockpit /etc/sudoers.d
# Newer versions of Cockpit have systemd start cockpit-session, unless a command is named.
printf '[basic]\\nCommand = /usr/lib/cockpit/cockpit-session\\n' >/etc/cockpit/cockpit.conf
echo root >/etc/cockpit/disallowed-users
# These pages need the system bus, which a node lacks; loading one ends the session in Cockpit 337.
echo '{{"menu": null, "preload": null}}' | tee /etc/cockpit/systemd.override.json >/etc/cockpit/users.override.json
echo '{user} ALL=(ALL) ALL' >/etc/sudoers.d/moslab
echo {profile} >>~{user}/.bashrc # for Cockpit's terminal
{python} -I -c 'import sys, pathlib; from omtools.web.install import *; write(local_directory(), pathlib.Path(sys.executable))'
chpasswd
"""
# A socket-activated cockpit-ws exits when it is idle, and the loop starts it again.
_SERVE = f"""
mkdir -p /run/cockpit
export SERVER='LISTEN_PID=$$ LISTEN_FDS=1 exec /usr/lib/cockpit/cockpit-ws --no-tls'
setsid -f sh -c 'while sh -c "$SERVER"; do :; done' 3<&0 </dev/null >>{_LOG} 2>&1
"""


def fetch_cockpit() -> Path | None:
    """Return :func:`omtools.setup.cockpit.fetch`.  Call this before the nodes start: they see the machine's files as of that moment."""
    try:
        return cockpit.fetch(paths.libexec())
    except SetupError as e:
        first, *more = str(e).splitlines()
        raise MigError(f"Cockpit could not be fetched: {first}", reasons=[line.strip() for line in more], hint=e.hint) from e


def start(lab: Lab, unpacked: Path | None) -> str:
    """Create the account on all nodes and serve the page from n1; returns the text that tells the user how to log in.

    ``unpacked`` is the result of :func:`fetch_cockpit`.
    """
    first, password = lab.nodes[0], secrets.token_urlsafe(12)
    taken = {entry.pw_uid for entry in pwd.getpwall()}
    uid = next(n for n in range(_FIRST_UID, 60000) if n not in taken)
    for node in lab.nodes:
        _run(lab, node, f"useradd --create-home --shell /bin/bash --uid {uid} {USER}")
    if unpacked is not None:
        _run(lab, first, _UNPACK.format(tree=shlex.quote(str(unpacked))))
    profile = shlex.quote(f"PATH={shlex.quote(str(paths.prefix() / 'bin'))}:$PATH")
    with tempfile.TemporaryFile() as account:
        write_all(account.fileno(), f"{USER}:{password}\n".encode())
        os.lseek(account.fileno(), 0, os.SEEK_SET)
        _run(lab, first, _CONFIGURE.format(user=USER, profile=profile, python=shlex.quote(sys.executable)), account.fileno())
    return _WELCOME.format(url=_serve(lab, 0), user=USER, password=password, lab=lab.name)


def resume(lab: Lab, node: Node) -> None:
    """Serve the page on its old port again after ``node`` has booted, if that node served it."""
    if node is lab.nodes[0] and _port_file(lab).exists():
        _serve(lab, int(_port_file(lab).read_text()))


def _port_file(lab: Lab) -> Path:
    return lab.directory / "web.port"


def _serve(lab: Lab, port: int) -> str:
    """Start cockpit-ws on ``port`` (0: any free one), wait for its first answer, and return the page's URL."""
    with socket.create_server(("127.0.0.1", port)) as listener:
        port = listener.getsockname()[1]
        _run(lab, lab.nodes[0], _SERVE, listener.fileno())
    probe = http.client.HTTPConnection("127.0.0.1", port, timeout=_ANSWER_S)
    try:
        probe.request("GET", "/ping")
        probe.getresponse().close()
    except (OSError, http.client.HTTPException) as e:
        log = (ready.tree(lab, lab.nodes[0]) / _LOG[1:]).read_text(errors="replace").splitlines()[-5:]
        raise MigError(f"Cockpit does not answer in {lab.nodes[0].name}: {e}", reasons=log) from e
    finally:
        probe.close()
    _port_file(lab).write_text(str(port))
    return f"http://127.0.0.1:{port}/{install.NAME}"


def _run(lab: Lab, node: Node, script: str, stdin: int | None = None) -> None:
    """Run a shell script as root in a node; raises :class:`MigError` with its output if it fails."""
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
    with tempfile.TemporaryFile() as out, open(os.devnull, "rb") as null:
        stdio = (null.fileno() if stdin is None else stdin, out.fileno(), out.fileno())
        running = enter.Running(lab, node, ["sh", "-ec", f"umask 022\n{script}"], stdio=stdio, env=environment, cwd="/")
        try:
            failed = running.wait()
        finally:
            running.close()
        if failed:
            out.seek(0)
            last_lines = out.read().decode(errors="replace").splitlines()[-5:]
            raise MigError(f"the web page could not be set up in {node.name}", reasons=last_lines)
