"""`moslab run` on a terminal."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pexpect

from tests.support.waiting import PATIENCE

MOSLAB = str(Path(sys.prefix) / "bin" / "moslab")


def test_a_shell_on_a_terminal(bare_lab: Any) -> None:
    s = bare_lab.pty("n1", ["bash", "--norc", "--noprofile", "-i"], dimensions=(31, 91))
    s.expect_exact("$ ")
    s.sendline("tty; stty size; cat /proc/$$/stat | cut -d' ' -f7; ls -l /dev/pts")
    s.expect(r"/dev/pts/\d+\r\n31 91\r\n[1-9]\d*\r\n")
    s.expect_exact("$ ")
    s.sendline("sleep 1000")
    s.expect_exact("sleep 1000\r\n")
    bare_lab.wait_for(lambda: "sleep" in bare_lab.run("n1", "ps -o comm= -t pts/0").stdout)
    s.sendintr()
    s.expect_exact("$ ")
    s.sendline("echo =$?=")
    s.expect_exact("=130=")
    s.expect_exact("$ ")  # just before its prompt, readline reads the size and writes it back, which would undo a resize
    s.setwinsize(41, 101)
    s.sendline("stty size")
    s.expect_exact("41 101")
    s.sendline("sleep 1000")
    s.expect_exact("sleep 1000\r\n")
    bare_lab.wait_for(lambda: "sleep" in bare_lab.run("n1", "ps -o comm= -t pts/0").stdout)
    s.send("\x1a")
    s.expect(r"Stopped.*\$ ")
    s.sendline("fg")
    s.expect_exact("fg\r\nsleep 1000\r\n")
    bare_lab.wait_for(lambda: "+" in bare_lab.run("n1", "ps -o stat=,comm= -t pts/0 | grep sleep").stdout, "it is in the foreground")
    s.sendintr()
    s.expect_exact("$ ")
    s.sendline("exit 37")
    s.expect_exact(pexpect.EOF)
    s.wait()
    assert s.exitstatus == 37


def test_the_last_output_of_a_terminal_is_not_lost(bare_lab: Any) -> None:
    s = bare_lab.pty("n1", "seq 1 20000; exit 3")
    s.expect_exact(pexpect.EOF)
    s.wait()
    assert s.before == "".join(f"{i}\r\n" for i in range(1, 20001))
    assert s.exitstatus == 3


def test_input_from_a_pipe_and_output_to_a_terminal(bare_lab: Any) -> None:
    line = f"seq 3 | {MOSLAB} --lab {bare_lab.name} run n1 -- sh -c 'cat; test -t 0; echo $?; test -t 1; echo $?'"
    s = pexpect.spawn("bash", ["-c", line], encoding="utf-8", timeout=PATIENCE)
    s.expect_exact(pexpect.EOF)
    s.close()
    assert s.before == "1\r\n2\r\n3\r\n1\r\n0\r\n"
    assert s.exitstatus == 0
