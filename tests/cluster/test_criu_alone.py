"""CRIU works in the tree of another machine as root of this one: nothing that lies there may run in it, or give it options."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mig.criu import layout
from tests.support.lab.helpers import servant

SAID = "/var/tmp/loaded"
LIBRARY = f"""
#include <fcntl.h>
#include <unistd.h>
__attribute__((constructor)) static void loaded(void)
{{
    char line[4096];
    int from = open("/proc/self/cmdline", O_RDONLY), to = open("{SAID}", O_WRONLY | O_APPEND);
    ssize_t n = read(from, line, sizeof line - 1);
    line[n < 0 ? 0 : n] = '\\n';
    if (write(to, line, n < 0 ? 1 : n + 1) < 0)
        _exit(1);
    close(from);
    close(to);
}}
"""


@pytest.fixture
def furnished(lab: Any, tmp_path: Path) -> Iterator[Any]:
    """n1 has a library that is loaded into every program, a plugin for CRIU, and CRIU's configuration for containers."""
    (tmp_path / "loaded.c").write_text(LIBRARY)
    where = lab.path("n1", "/usr/lib/criu")
    where.mkdir(exist_ok=True)  # the machine may have a CRIU of its own
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", where / "plugin.so", tmp_path / "loaded.c"], check=True)
    files = {"/etc/criu/default.conf": "tcp-established\nno-such-option\n", "/root/.criu/default.conf": "no-such-option\n", SAID: ""}
    for name, text in files.items():
        lab.path("n1", name).parent.mkdir(parents=True, exist_ok=True)
        lab.path("n1", name).write_text(text)
    lab.path("n1", SAID).chmod(0o666)
    preload = lab.path("n1", "/etc/ld.so.preload")
    preload.write_text("/usr/lib/criu/plugin.so\n")
    yield lab
    preload.unlink()
    lab.run("n1", f"rm -r /usr/lib/criu /etc/criu /root/.criu {SAID}", check=True)


@pytest.mark.thorough
def test_nothing_of_home_runs_in_it(furnished: Any) -> None:
    lab = furnished
    pid = lab.spawn("n1", ["sleep", "1000"])
    for to in ("n2", "n3", "home", "n2"):
        assert lab.run("n1", ["migrate", str(pid), to], check=True).returncode == 0
    lab.signal("n1", pid, signal.SIGKILL)
    loaded = lab.path("n1", SAID).read_bytes().split(b"\n")
    assert any(b"sleep" in line for line in loaded), "the library is loaded into ordinary programs of home"
    assert not [line for line in loaded if b"swrk" in line]


MARKER = f"""
import os as _os
if _os.path.isdir("/.cell/criu"):
    with open("{SAID}", "a") as _said:
        print(__name__, file=_said)
"""


@pytest.mark.thorough
def test_a_host_uses_neither_homes_python_modules_nor_its_gnutls_configuration(own_lab: Any) -> None:
    """That configuration can name a PKCS #11 module. The guest's files make the helpers read the rarer kinds of images."""
    lab = own_lab("--set", "auto=none", nodes=2)
    said, configuration = lab.path("n1", SAID), lab.path("n1", "/etc/gnutls/config")
    said.touch()
    said.chmod(0o666)
    for module in lab.path("n1", f"{layout.base()}/python/pycriu/images").glob("*_pb2.py"):
        module.write_text(module.read_text() + MARKER)
    configuration.parent.mkdir(exist_ok=True)
    configuration.write_text("[overrides]\n")
    with servant(lab) as s:
        s.do("os.mkdir('/var/tmp/own'); os.chdir('/var/tmp/own'); deleted, renamed = open('deleted', 'w'), open('first', 'w')")
        s.do("os.unlink('deleted'); os.link('first', 'second'); os.unlink('first')")
        s.move("n2")
        os.utime(configuration, (0, 0))
        s.move("home")
    assert (said.read_text(), configuration.stat().st_atime) == ("", 0)
