"""The system calls that some builds of Python omit."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest

from mig.kernel import portable


def test_a_memfd_is_closed_on_exec_unless_flags_are_given():
    with open(portable.memfd_create("naïve")) as default, open(portable.memfd_create("b", 0)) as inherited:
        assert os.readlink(f"/proc/self/fd/{default.fileno()}") == "/memfd:naïve (deleted)"
        assert (os.get_inheritable(default.fileno()), os.get_inheritable(inherited.fileno())) == (False, True)


def test_a_pidfd_signals_its_process_until_that_is_reaped():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        with pytest.raises(OverflowError):
            portable.pidfd_open(child.pid + (1 << 32))
        with open(portable.pidfd_open(child.pid)) as pidfd:
            portable.pidfd_send_signal(pidfd.fileno(), signal.SIGKILL)
            assert child.wait() == -signal.SIGKILL
            with pytest.raises(ProcessLookupError):
                portable.pidfd_send_signal(pidfd.fileno(), 0)


def test_offsets_have_64_bits_and_leave_the_position_alone():
    far = 5 << 30
    with open(portable.memfd_create("a")) as a, open(portable.memfd_create("b")) as b:
        source, target = a.fileno(), b.fileno()
        assert portable.pwrite(source, b"x\0y", far, 0) == 3
        assert portable.pwrite(source, b"z", 0, portable.RWF_APPEND) == 1
        assert portable.copy_file_range(source, target, 1 << 40, far, far + 1) == 4
        assert os.pread(target, 9, far) == b"\0x\0yz" and os.lseek(target, 0, os.SEEK_CUR) == 0
        assert portable.copy_file_range(source, target, 2) == 2 == os.lseek(target, 0, os.SEEK_CUR)
