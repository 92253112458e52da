"""Files that a host's root, which is CRIU, makes for a guest in directories like /tmp."""

from __future__ import annotations

import os

import pytest

from mig.homefs import protocol as p
from mig.homefs.guest import Guest
from tests.support.kernel.homefs_host import Home, home
from tests.support.kernel.raw_host import Doctored

__all__ = ["home"]

USER, ROOT = 1000, 0


@pytest.fixture
def sticky(home: Home) -> str:
    """A directory where everybody may make files, for a guest of an ordinary user."""
    at = f"{home.here}/sticky"
    os.mkdir(at)
    os.chmod(at, 0o1777)
    home.ask("guest", guest=Guest(USER, USER, frozenset({USER}), frozenset({USER})).to_map())
    return at


def test_the_hosts_root_makes_the_guests_files(home: Home, sticky: str) -> None:
    """Fails on machines with fs.protected_regular, if the answer names another owner than the kernel took for the creator."""
    home.host().run(f"""
        os.chdir("sticky")
        fd = os.open("ghost", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        assert os.fstat(fd).st_uid == {USER}
        os.chmod("ghost", 0o644); os.chown("ghost", {USER}, {USER}); os.write(fd, b"text"); os.close(fd)
        assert open("ghost").read() == "text"
    """)
    assert os.stat(f"{sticky}/ghost").st_uid == USER


@pytest.mark.parametrize("creator", [ROOT, USER])
def test_the_owner_that_the_kernel_hears_is_the_creator(home: Home, sticky: str, creator: int) -> None:
    d = Doctored(home)
    try:
        directory = d.lookup("sticky")
        reply = d.ask(p.CREATE, creator, directory, p.CREATE_IN.pack(os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o100600, 0, 0) + b"ghost\0")
        node, _, _, valid_s, _, valid_ns = p.ENTRY_OUT.unpack_from(reply)
        assert p.ATTR.unpack_from(reply, p.ENTRY_OUT.size)[11] == creator
        assert (valid_s, valid_ns) == (0, 0) or creator == USER, "what is not true may not be remembered"
        told = d.ask(p.GETATTR, creator, node, bytes(16))
        assert p.ATTR.unpack_from(told, p.ATTR_OUT.size)[11] == USER
    finally:
        d.sock.close()
