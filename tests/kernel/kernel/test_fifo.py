"""Data is put at the head of a named pipe while another process writes to it."""

from __future__ import annotations

import fcntl
import os
import random
import select
import subprocess

import pytest

from mig.kernel import fifo

STREAM = b"".join(b"%d\n" % n for n in range(1, 60001))


@pytest.fixture
def path(tmp_path):
    os.mkfifo(name := tmp_path / "pipe")
    return name


@pytest.mark.parametrize("length", [1, 4096, 65536])
@pytest.mark.parametrize("block", [64, 65536])
def test_prepended_data_comes_first(path, length, block):
    data = random.Random(length).randbytes(length).replace(b"1", b"-")
    fd = os.open(path, os.O_RDWR | os.O_NONBLOCK)
    with subprocess.Popen(f"seq 60000 | dd obs={block} of={path} status=none", shell=True):
        select.select([fd], [], [])
        result, got = fifo.prepend(fd, data, 65536), b""
        while len(got) < length + len(STREAM) - len(result[0]):
            select.select([fd], [], [])
            got += fifo.take(fd, 1 << 20)
    os.close(fd)
    assert result == (b"", True) and got == data + STREAM


def test_a_write_between_the_two_steps_is_put_in_its_place(path, monkeypatch):
    fd, take, intruders = os.open(path, os.O_RDWR | os.O_NONBLOCK), fifo.take, [b"c" * 65536, b"b"]
    os.write(fd, b"a")

    def take_and_write(*args):
        queued = take(*args)
        if intruders:
            os.write(fd, intruders.pop())
        return queued

    monkeypatch.setattr(fifo, "take", take_and_write)
    assert fifo.prepend(fd, b"first", 65536) == (b"", True)
    assert fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ) > 65536 and os.read(fd, 1 << 20) == b"firstab" + b"c" * 65536
    os.close(fd)


def test_only_a_reader_without_any_writer_so_far_awaits_one(path):
    def awaits():
        return fifo.survey([os.getpid()])[os.stat(path).st_dev, os.stat(path).st_ino][1]

    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    assert awaits()
    with subprocess.Popen(f"exec 3> {path}; echo; read x", shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        assert not awaits()
    assert not awaits()
    os.close(reader)
