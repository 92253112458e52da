"""Scans of all processes skip those that have not run, and miss no user of a file."""

import contextlib
import os
import queue
import resource
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from omdiscd.load.procscan import ProcessTable

from mig.homefs.coherence.find_openers import OpenerScanner
from mig.homefs.undo.rollback import retained_dirs
from mig.inspect import open_files
from mig.inspect.facts import gather
from mig.kernel import filelocks, libc, openers, pidfd, process_scan, procfs
from tests.support.kernel.inspection import running
from tests.support.waiting import until

UNUSUAL = Path(__file__).parents[2] / "guests/unusual.py"
_CLOCK_NANOSLEEP = 230


def wait_until_asleep(pid):
    until(lambda: (call := procfs.syscall(pid, pid)) is not None and call.nr == _CLOCK_NANOSLEEP, "it does not sleep")
    time.sleep(2 * process_scan.TICKS_S)


@contextlib.contextmanager
def unusual(kind, code, directory, **options):
    argv = [sys.executable, "-S", UNUSUAL, kind, f"{code}\nprint(flush=True); sys.stdin.read()"]
    with subprocess.Popen(argv, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as p:
        assert p.stdout.readline()
        yield p.pid


def test_a_process_is_read_again_only_when_it_has_run():
    cache = process_scan.IdleCache(lambda pid: object())
    with running("import signal; signal.signal(signal.SIGUSR1, lambda *_: libc.prctl(15, b'woken'))") as p:
        wait_until_asleep(p.pid)
        first = dict(cache.scan())[p.pid]
        wait_until_asleep(p.pid)
        assert dict(cache.scan())[p.pid] is first
        p.send_signal(signal.SIGUSR1)
        until(lambda: procfs.comm(p.pid) == "woken", "it does not wake up")
        wait_until_asleep(p.pid)
        assert dict(cache.scan())[p.pid] is not first
    assert p.pid not in dict(cache.scan())


def test_the_file_of_a_sleeping_process_is_found_under_its_new_name(tmp_path):
    with open(tmp_path / "old", "w") as file, running("", stdout=file) as p:
        for name in ("old", "new"):
            (tmp_path / "old").rename(tmp_path / name)
            wait_until_asleep(p.pid)
            assert dict(open_files.scan((), named=True))[p.pid][1] == str(tmp_path / name)


def test_the_process_table_has_the_new_parent_of_a_sleeping_process():
    table = ProcessTable()
    with running("os.fork()") as p:
        (child,) = procfs.children(p.pid)
        wait_until_asleep(child)
        table.look(1.0)
        assert table.below(p.pid) == [child]
        p.kill()
        os.waitid(os.P_PID, p.pid, os.WEXITED | os.WNOWAIT)
        table.look(2.0)
        assert table.processes[child].ppid == procfs.stat(child).ppid != p.pid


@pytest.mark.parametrize("kind", ["leaderless", "deep"])
def test_an_unusual_process_counts_as_a_user_of_its_files(tmp_path, kind):
    path, me = tmp_path / "file", [os.getpid()]
    with open(path, "w") as file, unusual(kind, "os.dup2(2, 99); os.close(2)", tmp_path, stderr=file) as pid:
        key = libc.identity(str(path))
        assert openers.others([key], me, readers=[key]) == {key: pid}
        assert filelocks.holders([file.fileno()], me) == {file.fileno(): (pid, 99)}
        assert retained_dirs.in_use([bytes(path)]) == {bytes(path)}
        with pidfd.borrowed(pid, 99) as copy:
            assert os.path.sameopenfile(copy, file.fileno())
        assert procfs.maps(pid) and procfs.rss(pid) and not procfs.has_exited(pid) and not procfs.is_exiting(pid)
    assert procfs.has_exited(pid) and procfs.is_exiting(pid)


def test_a_mapping_at_a_low_address_is_found(tmp_path):
    (path := tmp_path / "file").write_text("data")
    with running(f"libc.mmap(0x20000, 4, 3, mmap.MAP_SHARED, fd := os.open('{path}', os.O_RDWR), 0); os.close(fd)") as p:
        assert procfs.maps(p.pid)[0].path == str(path)
        assert openers.others([key := libc.identity(str(path))]) == {key: p.pid}


@pytest.mark.parametrize("is_time_stolen", [False, True])
def test_a_shell_that_redirects_during_the_scan_is_found_to_share_its_output_and_input(tmp_path, monkeypatch, is_time_stolen):
    if is_time_stolen:
        monkeypatch.setattr(open_files, "cpu_ns", lambda pid: 1)
    loop = "while read; do { echo >&2; read -u 3; } 3<&0 </dev/null >/dev/null; echo >&2; done"
    script = f"exec >{tmp_path}/out; sleep 600 <&0 & echo $! >&2; {loop}"
    listdir, left = os.listdir, [*range(5)]

    def step():
        shell.stdin.write(b"\n")
        shell.stderr.readline()
        until(lambda: not is_time_stolen or procfs.syscall(shell.pid, shell.pid))

    def listdir_before_a_redirection(path):
        if not isinstance(path, int) or os.readlink(f"/proc/self/fd/{path}") != f"/proc/{shell.pid}/fd" or not left:
            return listdir(path)
        if left.pop(0):
            step()  # out of the last one
        names = listdir(path)
        step()
        return names

    with subprocess.Popen(["bash", "-c", script], 0, stdin=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True) as shell:
        try:
            wait_until_asleep(job := int(shell.stderr.readline()))
            monkeypatch.setattr(os, "listdir", listdir_before_a_redirection)
            facts = gather(job)
        finally:
            os.killpg(shell.pid, signal.SIGKILL)
    assert [file.fd for file in facts.shared_files] == [1] and [e.shared for e in facts.externals if e.dir == "r"] == [True]


def test_a_parents_thread_with_its_own_descriptors_shares_an_offset(tmp_path):
    code = f"""
import subprocess, threading
def start():
    libc.unshare(0x400)  # CLONE_FILES
    out = open("{tmp_path}/out", "w")
    print(subprocess.Popen(["sleep", "600"], stdout=out).pid, flush=True)
    time.sleep(600)
threading.Thread(target=start).start()
"""
    with running(code, stdout=subprocess.PIPE) as p:
        assert [file.fd for file in gather(int(p.stdout.readline())).shared_files] == [1]


def test_a_holder_that_forks_and_exits_during_the_scan_is_found_in_its_child(tmp_path, monkeypatch):
    listdir = os.listdir

    def listdir_before_the_fork(path):
        names = listdir(path)
        if path == "/proc" and shell.returncode is None:
            shell.stdin.close()
            shell.wait()
        return names

    script = f"exec >{tmp_path}/out; sleep 600 & echo $! >&2; read; sleep 600 &"
    with subprocess.Popen(["bash", "-c", script], stdin=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True) as shell:
        try:
            wait_until_asleep(job := int(shell.stderr.readline()))
            monkeypatch.setattr(os, "listdir", listdir_before_the_fork)
            assert [file.fd for file in gather(job).shared_files] == [1]
        finally:
            os.killpg(shell.pid, signal.SIGKILL)


@pytest.mark.parametrize("is_named", [False, True])
def test_a_holder_in_another_session_is_found_after_a_run_in_stolen_time(tmp_path, monkeypatch, is_named):
    os.mkfifo(tmp_path / "pipe")
    run = "os.open('pipe', os.O_RDWR)" if is_named else "(os.dup(1), os.close(1))"
    code = f"import signal; signal.signal(signal.SIGUSR1, lambda *_: ({run}, libc.prctl(15, b'woken')))"
    with open(tmp_path / "out", "w") as out, running(code, cwd=tmp_path, stdout=out) as other:
        monkeypatch.setattr(process_scan, "cpu_ns", lambda pid, real=process_scan.cpu_ns: 1 if pid == other.pid else real(pid))
        with running(run * is_named, cwd=tmp_path, stdout=out) as job:
            out.close()
            gather(job.pid)
            other.send_signal(signal.SIGUSR1)
            until(lambda: procfs.comm(other.pid) == "woken", "it does not wake up")
            wait_until_asleep(other.pid)
            facts = gather(job.pid)
    assert facts.shared_files and bool(facts.reasons) == is_named


@pytest.mark.parametrize("reader", ["less", "cat"])
def test_what_the_parent_shares_needs_no_scan(tmp_path, monkeypatch, reader):
    monkeypatch.delattr(open_files, "scan")
    (tmp_path / reader).symlink_to("/bin/cat")
    with subprocess.Popen([tmp_path / reader], stdin=subprocess.PIPE) as pager, open(tmp_path / "out", "w") as out:
        quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        with subprocess.Popen(["sleep", "600"], pass_fds=(pager.stdin.fileno(), out.fileno()), **quiet) as job:
            try:
                wait_until_asleep(job.pid)
                facts = gather(job.pid)
            finally:
                job.kill()
        assert [file.fd for file in facts.shared_files] == [out.fileno()]
    assert [(e.shared, e.alone, e.paged) for e in facts.externals if e.kind == "pipe"] == [(True, False, reader == "less")]


def test_only_the_wanted_files_of_a_sleeping_process_are_read_again(tmp_path):
    with open(path := tmp_path / "0", "w") as file, running("", stdout=file, stdin=subprocess.DEVNULL) as p:
        for name in "123":
            path = path.rename(tmp_path / name)
            wait_until_asleep(p.pid)
            targets = dict(open_files.scan((), named=True, inodes={path.stat().st_ino}))[p.pid]
            assert targets[1] == str(path)
    assert 0 not in targets


def test_a_child_that_the_deputy_forks_as_a_scan_begins_is_no_user_of_its_files(tmp_path, monkeypatch):
    """The holder of a moved process's memory is such a child."""
    (path := tmp_path / "file").write_text("data")
    code = f"import signal; m = mmap.mmap(os.open('{path}', os.O_RDWR), 0); signal.signal(signal.SIGUSR1, lambda *_: os.fork())"
    key, list_pids = libc.identity(str(path)), process_scan.pids
    with running(code) as deputy, contextlib.closing(OpenerScanner(deputy.pid)) as scanner:

        def list_after_fork(but):
            wait_until_asleep(deputy.pid)
            deputy.send_signal(signal.SIGUSR1)
            until(lambda: procfs.children(deputy.pid), "it does not fork")
            return list_pids(but)

        monkeypatch.setattr(process_scan, "pids", list_after_fork)
        assert scanner.scan_now([key], [key]) == {}
        assert openers.others([key], only=procfs.children(deputy.pid))


def test_a_scan_without_a_free_descriptor_is_repeated(tmp_path):
    (path := tmp_path / "file").write_text("data")
    found, limits = queue.Queue(), resource.getrlimit(resource.RLIMIT_NOFILE)
    with running(f"f = open('{path}', 'a')") as writer, contextlib.closing(OpenerScanner(0)) as scanner:
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            scanner.schedule(libc.identity(str(path)), found.put, among=writer.pid)
            time.sleep(0.2)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert found.get(timeout=10) == writer.pid
