"""A process that is caught at its exec offers a start by exec, and runs exactly as it would have if nobody accepts that."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mig import paths
from mig.homefs.threads import Once
from mig.kernel import openers, procfs
from mig.kernel.ready import readable
from mig.migration import redirect_exec
from tests.support.waiting import until

USER = 1000
SHOW = r'cat /proc/$$/{cmdline,environ,comm}; ls /proc/$$/fd/; exec grep -E "^(Sig[BI]|Umask|TracerPid)" /proc/$$/status'
BASH = f"-c '{SHOW}' '' $'\\xff x'"


@pytest.fixture
def place(monkeypatch):
    """A directory that only root can change, with copies of bash and the starter, and links to that bash."""
    with tempfile.TemporaryDirectory(dir="/var/lib") as name:
        (at := Path(name)).chmod(0o755)
        shutil.copy("/bin/bash", at / "shell")
        shutil.copy(paths.libexec() / redirect_exec.PROGRAM, at)
        (at / "users").mkdir()
        os.chown(at / "users", USER, USER)
        (at / "users/link").symlink_to("../shell")
        (at / "link").symlink_to(f"../{at.name}/shell")
        (at / "detour").symlink_to("users/link")
        (at / "loop").symlink_to("loop")
        (at / "script").write_text(f"#!{at}/shell\n{SHOW}\n")
        (at / "script").chmod(0o755)
        monkeypatch.setattr(paths, "libexec", lambda: at)
        yield at


def start(place, line):
    argv = ["bash", "-c", f"umask 027; trap '' USR1; exec 7</dev/null; {line.replace('@', str(place))}"]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(argv, cwd=place, user=USER, group=USER, extra_groups=[], **streams)


def outcome(process):
    return process.communicate(timeout=60)[0], process.returncode


@contextlib.contextmanager
def caught(place, line, *, is_wanted=lambda process: True):
    """Yield the process, and the finished future of its redirection."""
    with contextlib.ExitStack() as stack:
        with ThreadPoolExecutor(1) as pool, contextlib.closing(openers.Openers()) as events:
            events.watch(str(place / "shell"), openers.FAN_OPEN_EXEC_PERM)
            process = stack.enter_context(start(place, line))
            stack.callback(process.kill)
            assert readable(events.fd, seconds=60)
            (event,) = events.read()
            allow = Once(lambda: events.allow(event.fd))
            tracer = pool.submit(lambda: os.readlink("/proc/thread-self")).result().rpartition("/")[2]
            result = pool.submit(redirect_exec.redirect, process.pid, allow, lambda: is_wanted(process))
            until(lambda: allow.made or b"ptrace" in procfs.read(f"/proc/self/task/{tracer}/wchan"))  # an interpreter's open holds a lock
            allow()
            result.exception(60)
        yield process, result


@pytest.mark.parametrize("name", ["shell", "link"])
def test_a_declined_offer_leaves_no_trace(place, name):
    line = f"A=$'\\xfe =' exec -a other @/{name} {BASH}"
    with caught(place, line) as (process, result):
        with result.result() as link:
            assert link.recv(1 << 17)[16:].split(b"\0")[:6] == [bytes(place / name), b"other", b"-c", SHOW.encode(), b"", b"\xff x"]
            assert procfs.program(process.pid) == redirect_exec.PROGRAM
        assert outcome(process) == outcome(start(place, line))


UNSUITABLE = {
    "a relative path": f"exec env ./shell {BASH}",
    "a path that the user can change": f"exec @/users/link {BASH}",
    "a script": "exec @/script one",
    "no_new_privs": f"exec setpriv --nnp @/shell {BASH}",
    "a parent-death signal": f"exec setpriv --pdeathsig TERM @/shell {BASH}",
    "an open directory": f"exec @/shell {BASH} 8</",
    "long arguments": f"exec @/shell {BASH} $(seq -f %060g 3000)",
}


@pytest.mark.parametrize("line", UNSUITABLE.values(), ids=UNSUITABLE)
def test_an_unsuitable_process_makes_no_offer(place, line):
    with caught(place, line) as (process, result):
        assert result.result() is None
        assert outcome(process) == outcome(start(place, line))


def test_an_unwanted_process_makes_no_offer(place):
    with caught(place, "exec @/shell -c 'exit 37'", is_wanted=lambda process: False) as (process, result):
        assert (result.result(), outcome(process)) == (None, (b"", 37))


def test_the_program_runs_if_the_starter_cannot(place):
    (place / redirect_exec.PROGRAM).chmod(0o700)
    with caught(place, line := f"exec @/shell {BASH}") as (process, result):
        assert "Permission denied" in str(result.exception())
        assert outcome(process) == outcome(start(place, line))


def test_a_signal_ends_a_process_that_waits_for_its_node(place):
    with caught(place, "exec @/shell -c 'echo ran'") as (process, result), result.result():
        process.terminate()
        assert outcome(process) == (b"", -signal.SIGTERM)


def test_a_process_that_is_stopped_meanwhile_keeps_its_sigcont_for_the_guest(place):
    with caught(place, "exec @/shell -c 'exit 37'", is_wanted=lambda process: not process.send_signal(signal.SIGSTOP)) as (process, result):
        with result.result():
            until(lambda: procfs.state(process.pid) == "T")
            process.send_signal(signal.SIGCONT)
            assert procfs.status(process.pid).shd_pending == 1 << signal.SIGCONT - 1
        assert outcome(process) == (b"", 37)


def test_only_paths_that_no_user_can_change_are_resolved(place):
    assert redirect_exec.resolve_roots_path(f"{place}/link") == f"{place}/shell"
    for path in (f"{place}/detour", f"{place}/loop", f"/tmp/..{place}/shell", "/proc/self/exe", "//proc/self/exe", "shell", ""):
        assert redirect_exec.resolve_roots_path(path) == "", path
