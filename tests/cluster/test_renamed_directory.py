"""A guest that is told of the rename of its working directory finds it in the new place."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest

from tests.support.faults.helpers import helpers
from tests.support.kernel.lost_events import overflow
from tests.support.lab.helpers import servant
from tests.support.lab.pair import Pair

NEWS = {
    "pipe": ("tell('0')", "sys.stdin.readline()"),
    "file": ("open('flag{i}', 'w').close()", "any(iter(lambda: os.path.exists('{top}/flag{i}'), True))"),
    "mkdir": ("os.mkdir('locks/{i}')", "all(iter(lambda: __import__('ctypes').CDLL(None).mkdir(b'{top}/locks/{i}/x', 0o700), 0))"),
    "signal": ("os.kill(child.pid, 10)", "__import__('signal').sigwait([10])"),
    "data": ("os.write(fd, b'.')", "any(iter(lambda: os.pread(FD, 1, {i}), b'.'))"),
}
"""How the parent says that it has renamed the directory, and how the guest waits for that."""


@pytest.mark.thorough
@pytest.mark.parametrize(("way", "uid"), [*((way, 1000) for way in NEWS), ("file", 0), ("mkdir", 0), ("data", 0), ("signal", 0)])
def test_the_news_does_not_overtake_the_rename(lab: Any, way: str, uid: int) -> None:
    with servant(lab, uid) as s:
        top = f"/tmp/renamed-{s.pid}"
        s.do(f"os.makedirs('{top}/0/work'); os.chdir('{top}'); os.mkdir('1'); os.symlink('0', '0/name'); os.symlink('1', '1/name')")
        s.do("fd = os.open('data', os.O_RDWR | os.O_CREAT); os.mkdir('locks')")
        p = Pair(s)
        p.there("os.chdir('0/work'), __import__('signal').pthread_sigmask(0, [10]).clear()")
        p.move("n2")
        for i in range(30):
            old, new = i % 2, 1 - i % 2
            say, wait = (text.format(top=top, i=i) for text in NEWS[way])
            assert p.there(f"[print(0), {wait}, os.getcwd(), os.readlink('../name')][2:]") == 0
            assert s.ask(f"[os.rename('{old}/work', '{new}/work'), {say}, hear()][2]") == [f"{top}/{new}/work", str(new)], i
        p.end()
        s.do(f"import shutil; shutil.rmtree('{top}')")


@pytest.mark.thorough
def test_a_rename_among_lost_events_is_followed(lab: Any) -> None:
    with servant(lab) as s:
        top = f"/tmp/renamed-{s.pid}"
        s.do(f"os.makedirs('{top}/old/work'); os.mkdir('{top}/new'); os.chdir('{top}/old/work')")
        s.move("n2")
        (server,) = [h.pid for h in helpers(lab) if (h.node, h.kind, h.guest) == ("n1", "mig.agent.fileserver", s.pid)]
        with overflow(server, at_home := lab.path("n1", top)):
            os.rename(at_home / "old/work", at_home / "new/work")
        assert s.ask("os.getcwd()") == f"{top}/new/work"
        s.do(f"import shutil; shutil.rmtree('{top}')")


@pytest.mark.thorough
def test_a_guest_moves_on_from_a_directory_that_home_has_renamed(lab: Any) -> None:
    with servant(lab) as s:
        top = f"/tmp/renamed-{s.pid}"
        s.do(f"os.makedirs('{top}/old/work'); os.chdir('{top}'); os.mkdir('new'); fd = os.open('/dev/null', os.O_RDONLY)")
        p = Pair(s)
        p.move("n2")
        for old, new, to in (("old", "new", "n3"), ("new", "old", "home")):
            p.there(f"os.chdir('{top}/{old}/work')")
            s.do(f"os.rename('{old}/work', '{new}/work')")
            assert p.there("os.getcwd()") == f"{top}/{new}/work"
            p.move(to)
            assert p.there("os.getcwd()") == f"{top}/{new}/work"
        p.end()
        s.do(f"import shutil; shutil.rmtree('{top}')")


@pytest.mark.thorough
def test_a_guest_is_warned_if_its_keeper_does_not_follow_a_rename_in_time(lab: Any) -> None:
    with servant(lab) as s:
        top, script = f"/tmp/renamed-{s.pid}", "echo; read line"
        s.do(f"import subprocess; os.makedirs('{top}/old'); os.chdir('{top}')")
        s.do(f"child = subprocess.Popen(['mosrun', '-N', 'n2', 'sh', '-c', {script!r}], cwd='old', stdin=-1, stdout=-1, stderr=-1)")
        pid = s.ask("child.stdout.readline() and child.pid")
        (keeper,) = [h.pid for h in helpers(lab) if h.guest == pid and h.kind == "mig.cell.keeper"]
        os.kill(keeper, signal.SIGSTOP)
        try:
            s.do("os.rename('old', 'new')")
            lab.wait_for(lambda: any(f"{top}/new" in str(e) for e in lab.events("n1")), "the event")
        finally:
            os.kill(keeper, signal.SIGCONT)
        assert f"renamed to {top}/new while its host did not answer" in s.ask("child.communicate()[1].decode()")
        s.do(f"import shutil; shutil.rmtree('{top}')")


@pytest.mark.thorough
def test_a_rename_is_followed_while_the_guest_changes_the_old_parent(lab: Any) -> None:
    """The host's kernel fails a lookup with ESTALE if it would have to wait for the lock of the directory's old parent."""
    with servant(lab) as s:
        top = f"/tmp/renamed-{s.pid}"
        s.do(f"os.makedirs('{top}/0/work'); os.chdir('{top}'); os.mkdir('1'); fd = os.open('/dev/null', os.O_RDONLY)")
        p = Pair(s)
        p.there("os.chdir('0/work')")
        p.move("n2")
        busy = f"while not os.path.exists('{top}/stop'): os.mkdir('{top}/0/busy'); os.rmdir('{top}/0/busy')"
        p.there(f"(t := __import__('threading').Thread(target=exec, args=({busy!r}, globals()), daemon=True)).start()")
        for i in range(10):
            old, new = i % 2, 1 - i % 2
            s.do(f"os.rename('{old}/work', '{new}/work')")
            assert p.there("os.getcwd()") == f"{top}/{new}/work", i
        s.do("os.mkdir('stop')")
        p.there("t.join()")
        p.end()
        s.do(f"import shutil; shutil.rmtree('{top}')")


@pytest.mark.thorough
def test_a_name_can_be_made_in_a_working_directory_that_home_has_just_changed(lab: Any) -> None:
    """Linux does not repeat these calls if the lookup of their new name fails with ESTALE."""
    with servant(lab, 1000) as s:
        top = lab.path("n1", name := f"/tmp/renamed-{s.pid}")
        s.do(f"os.makedirs('{name}/0/work'); os.chdir('{name}/0/work')")
        s.move("n2")
        calls = ["os.mkdir('d')", "os.makedirs('d', exist_ok=True)", "os.symlink('x', 's')", "os.mknod('n')", "os.link('n', 'd/n')"]
        for i, call in enumerate(calls):
            s.do(f"os.stat('{name}/{i}/work')")
            os.chmod(top / str(i), 0o750 + i)
            s.do(call)
            s.do(f"os.stat('{name}/{i}/work')")
            os.rename(top / str(i), top / str(i + 1))
            s.do(f"os.mkdir('after-{i}')")
        os.rename(top / "5", top / "old")
        os.makedirs(top / "5/work")
        os.chown(top / "5/work", 1000, 1000)
        s.do(f"os.mkdir('{name}/5/work/d')")
        assert os.listdir(top / "5/work") == ["d"] and len(os.listdir(top / "old/work")) == 8
        os.chown(top / "5", 1000, 1000)
        s.do(f"import shutil; shutil.rmtree('{name}')")


@pytest.mark.thorough
@pytest.mark.parametrize(("uid", "is_replaced"), [(1000, 0), (0, 1)])
def test_a_rename_is_followed_while_the_guest_looks_up_the_old_name(lab: Any, uid: int, is_replaced: int) -> None:
    """The host's kernel unhashes a dentry whose revalidation has failed, even if the keeper has moved it meanwhile."""
    with servant(lab, uid) as s:
        top = f"/tmp/renamed-{s.pid}"
        s.do(f"os.makedirs('{top}/0/work/mark'); os.chdir('{top}'); os.mkdir('1'); fd = os.open('/dev/null', os.O_RDONLY)")
        p = Pair(s)
        p.there("os.chdir('0/work')")
        p.move("n2")
        p.there("os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])")
        p.there("(busy := __import__('subprocess').Popen(['sh', '-c', 'while :; do :; done'])).pid, os.nice(19)")  # it wakes up late
        try:
            for i in range(30):
                old, new = i % 2, 1 - i % 2
                wait = f"all(iter(lambda: os.path.exists('{top}/{old}/work/mark'), False))"
                assert p.there(f"[print(0), {wait}, sys.stdin.readline(), os.getcwd()][3]") == 0
                s.do(f"os.rename('{old}/work', '{new}/work'); {is_replaced} and os.mkdir('{old}/work')")
                assert s.ask("tell('0') or hear()") == f"{top}/{new}/work", i
        finally:
            p.there("busy.kill(), busy.wait()")
        p.end()
        s.do(f"import shutil; shutil.rmtree('{top}')")


@pytest.mark.thorough
def test_a_rename_is_followed_while_the_guest_walks_down_from_the_old_name(lab: Any) -> None:
    """Home fails the revalidation of an entry below a stale one, and the host's kernel unhashes that dentry too."""
    with servant(lab) as s:
        top = f"/tmp/renamed-{s.pid}"
        s.do(f"[os.makedirs(f'{top}/{{i}}/old/first/mark') for i in range(30)]; os.chdir('{top}'); fd = os.open('/dev/null', os.O_RDONLY)")
        p = Pair(s)
        p.move("n2")
        for i in range(30):
            p.there(f"os.chdir('{top}/{i}/old/first')")
            s.do(f"os.rename('{i}/old/first', '{i}/old/work')")  # from now on the host revalidates it in each walk
            wait = f"all(iter(lambda: os.path.exists('{top}/{i}/old/work/mark'), False))"
            assert p.there(f"[print(0), {wait}, sys.stdin.readline(), os.getcwd()][3]") == 0
            s.do(f"os.rename('{i}/old', '{i}/new')")
            assert s.ask("tell('0') or hear()") == f"{top}/{i}/new/work", i
        p.end()
        s.do(f"import shutil; shutil.rmtree('{top}')")
