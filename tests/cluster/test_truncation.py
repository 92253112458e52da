"""A guest seeks to the end of an open file that home keeps shortening. The file server's query passes the real agent and keeper."""

from __future__ import annotations

from tests.support.lab.helpers import migrate, servant, where


def test_seek_end_follows_each_truncation_at_home(lab):
    with servant(lab) as guest, servant(lab) as home:
        home.do("global fd; fd = os.open('/tmp/shortened', os.O_RDWR | os.O_CREAT); os.write(fd, bytes(1000))")
        guest.do("global fd; fd = os.open('/tmp/shortened', os.O_RDONLY)")
        migrate(lab, guest.pid, "n2")
        for size in range(1000, 0, -50):
            home.do(f"os.ftruncate(fd, {size})")
            assert guest.ask("os.lseek(fd, 0, os.SEEK_END)") == size
        assert where(lab, guest.pid) == "n2"
        home.do("os.unlink('/tmp/shortened')")
