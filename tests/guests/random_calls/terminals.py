"""Pseudo terminals that are nobody's controlling terminal."""

import fcntl
import os
import struct
import termios

from random_calls.descriptors import settle
from random_calls.step import action, descriptors, observer

INPUT_FLAGS, OUTPUT_FLAGS, LOCAL_FLAGS = 0, 1, 3
FLAGS = (LOCAL_FLAGS, termios.ECHO), (INPUT_FLAGS, termios.ICRNL), (OUTPUT_FLAGS, termios.OPOST)
TEXTS = b"a", b"word", b"line\n", b"two\nlines\n", b"\r", b"\x04"
TERMIOS_SIZE = 36


def modes(fd):
    return struct.unpack_from("4I", fcntl.ioctl(fd, termios.TCGETS, bytes(TERMIOS_SIZE)))


def toggle(fd, field, flag):
    current = bytearray(fcntl.ioctl(fd, termios.TCGETS, bytes(TERMIOS_SIZE)))
    struct.pack_into("I", current, 4 * field, modes(fd)[field] ^ flag)
    fcntl.ioctl(fd, termios.TCSETS, bytes(current))


@observer
def observe(step):
    for _, fd in sorted(descriptors.items()):
        if fd.kind == "pty":
            step.call(modes, fd)
            step.call(fcntl.ioctl, fd, termios.TIOCGWINSZ, bytes(8))


@action("terminals", 2)
def open_pair(step):
    ends = os.openpty()
    for fd in ends:
        os.set_blocking(fd, False)
    fd = step.add(*ends)
    if step.random() < 0.5:
        step.call(toggle, fd, LOCAL_FLAGS, termios.ICANON)


@action("terminals", 6)
def type_text(step):
    step.call(os.write, fd := step.pick("pty"), step.choice(TEXTS))
    settle(fd)


@action("terminals", 3)
def read_text(step):
    step.call(os.read, step.pick("pty"), step.choice((1, 3, 100)))


@action("terminals", 2)
def toggle_mode(step):
    step.call(toggle, step.pick("pty"), *step.choice(FLAGS))


@action("terminals")
def resize_window(step):
    step.call(fcntl.ioctl, step.pick("pty"), termios.TIOCSWINSZ, struct.pack("4H", step.randrange(99), step.randrange(99), 0, 0))
