"""A process in a chroot, a mount namespace or a user namespace moves with its confinement, or is refused with the true reason."""

from __future__ import annotations

from typing import Any

import pytest

from mig.errors import CannotMove
from tests.support.lab.helpers import Servant, file_text, migrate, servant, where
from tests.support.lab.sandboxes import SANDBOXES, TOP, sandboxed
from tests.support.waiting import PATIENCE

thorough, long = pytest.mark.thorough, pytest.mark.long
ROUTE = ("n2", "home", "n3")

WORK = """
os.chdir("/tmp")
kept = open("/tmp/kept-%d" % os.getpid(), "w", buffering=1)
deleted = open("/tmp/deleted", "w+"); os.unlink("/tmp/deleted"); deleted.write("gone"); deleted.flush()
directory = os.open("/usr", os.O_RDONLY)
questions, answers = os.pipe(), os.pipe()
def answer():
    while os.read(questions[0], 1):
        os.write(answers[1], repr((threading.get_native_id(), os.getresuid())).encode())
threading.Thread(target=answer, daemon=True).start()
child = subprocess.Popen(["/usr/bin/cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
def state():
    os.write(questions[1], b"?"); child.stdin.write(b"x")
    above = sorted(os.listdir(os.open("../..", os.O_RDONLY, dir_fd=directory)))
    return os.read(answers[0], 100), child.stdout.read(1), os.pread(deleted.fileno(), 9, 0), above, confinement()
"""


@pytest.mark.parametrize("name", [pytest.param(n, marks=thorough if n in ("chroot", "mapped-root-mounts") else long) for n in SANDBOXES])
def test_a_guest_keeps_its_sandbox_all_the_way_round(lab: Any, name: str) -> None:
    with sandboxed(lab, name) as s:
        s.do(WORK)
        before = s.ask("state()")
        has_view = name not in ("userns", "mapped-root")
        assert (before[-1]["secret"] != "x\n") == (before[-1]["writes"] == "Read-only file system") == has_view
        for node in ROUTE:
            s.move(node)
            assert s.ask("state()") == before, node
            s.do(f"print({node!r}, file=kept)")
        assert file_text(lab, f"{f'{TOP}/private' if has_view else '/tmp'}/kept-{s.pid}").split() == list(ROUTE)
        assert s.end() == 0


@pytest.mark.parametrize("name", [pytest.param("chroot", marks=long), pytest.param("bwrap", marks=thorough)])
def test_files_that_were_passed_into_a_sandbox_stay_open_and_hidden(lab: Any, name: str) -> None:
    with sandboxed(lab, name, redirect=f"3>{TOP}/written 4>>{TOP}/secret/appended 5<{TOP}/secret/key") as s:
        for node in ROUTE:
            s.move(node)
            s.do(f"for fd in (3, 4): os.write(fd, b'{node} ')")
            assert s.ask("os.pread(5, 9, 0)") == b"x\n"
            assert s.ask("[attempt(lambda: text(f'/.cell/given-{n}')) in ('', 'x\\n') for n in range(3)]") == [False] * 3
        assert file_text(lab, f"{TOP}/written").split() == file_text(lab, f"{TOP}/secret/appended").split() == list(ROUTE)
        assert s.end() == 0


CHANGES = f"""
log = "{TOP}/written"
def changes():
    by_name = (lambda: open(log, "a"), lambda: open(log, "r+"), lambda: os.open(log, os.O_TRUNC), lambda: os.truncate(log, 0),
               lambda: os.chmod(log, 0o600), lambda: os.chown(log, 1000, 1000), lambda: os.utime(log),
               lambda: os.setxattr(log, "user.a", b""))
    return [str(attempt(change)) for change in by_name], os.access(log, os.W_OK), os.access(log, os.R_OK)
"""


@thorough
def test_a_file_that_was_passed_in_for_writing_stays_read_only_by_its_name(lab: Any) -> None:
    with sandboxed(lab, "bwrap", redirect=f"3>>{TOP}/written; chown 1000:1000 {TOP}/written") as s:
        s.do(CHANGES + "reader = open(log)")
        for node in ("n1", *ROUTE[:2]):
            if node != "n1":
                s.move(node)
            s.do(f"os.listdir('{TOP}'); os.stat(log); os.write(3, b'{node} ')")
            assert s.ask("changes()") == (["Read-only file system"] * 8, False, True), node
            s.do("with open('/dev/fd/3', 'a') as again: again.write('again')")
            assert s.ask("reader.read(), text(log) == os.pread(reader.fileno(), 99, 0).decode()") == (f"{node} again", True)
        assert s.end() == 0


@long
def test_a_connection_in_a_user_namespace_goes_on(lab: Any) -> None:
    with sandboxed(lab, "mapped-root") as s:
        s.do("server = socket.create_server(('127.0.0.1', 0)); a = socket.create_connection(server.getsockname()); b = server.accept()[0]")
        for node in ROUTE:
            s.do("a.send(b'unread')")
            s.move(node)
            assert s.ask("b.recv(6), b.send(b'back'), a.recv(4)") == (b"unread", 4, b"back")


@thorough
def test_root_of_a_user_namespace_has_only_its_users_rights_at_home(lab: Any) -> None:
    with sandboxed(lab, "mapped-root") as s:
        s.move("n2")
        assert s.ask("os.getuid(), attempt(lambda: text('/etc/shadow'))") == (0, "Permission denied")
        s.do(f"open('{TOP}/made', 'w').close()")
        assert lab.path("n1", f"{TOP}/made").stat().st_uid == 1000


@long
def test_an_ordinary_users_process_that_has_changed_its_own_root_moves(lab: Any) -> None:
    with servant(lab, 0) as s:
        s.do("os.chroot('/usr/share'); os.chdir('/'); os.setgroups([]); os.setgid(1000); os.setuid(1000); listed = sorted(os.listdir('/'))")
        for node in ROUTE:
            s.move(node)
            assert s.ask("sorted(os.listdir('/')) == listed")


def refusal(lab: Any, pid: int, to: str) -> list[str]:
    lab.admit_as_real(True)
    with pytest.raises(CannotMove) as caught:
        lab.ask("n1", "migrate", wait=PATIENCE, pid=pid, to=to)
    return caught.value.reasons


@thorough
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--unshare-net", "lives in another net namespace"),
        ("--bind /var/tmp /mnt", "shows the same files at /var/tmp and /mnt"),
        ("--tmpfs /proc/sys", "has a mount over /proc/sys"),
    ],
)
def test_what_a_cell_cannot_reproduce_is_the_only_reason(lab: Any, options: str, reason: str) -> None:
    with servant(lab, wrapper=["bwrap", "--die-with-parent", "--ro-bind", "/", "/", *options.split()]) as s:
        (found,) = refusal(lab, s.ask("os.getpid()"), "n2")
        assert reason in found


@thorough
def test_a_launcher_with_a_forking_job_is_refused_while_that_runs_and_names_it(lab: Any) -> None:
    launcher = lab.spawn("n1", "exec bwrap --die-with-parent --ro-bind / / sh -c 'echo $$; while sleep 0.3; do :; done'", 1000)
    job = int(lab.wait_for(lambda: lab.output("n1", launcher), "the job runs"))
    (found,) = refusal(lab, launcher, "n2")
    assert f"sh ({job}) has another mnt and user namespace than the top of its tree: move it alone (migrate {job} NODE)" == found
    migrate(lab, job, "n2")


def stays_on_its_host(lab: Any, s: Servant, reason: str) -> None:
    (found,) = refusal(lab, s.pid, "n3")
    assert reason in found
    assert where(lab, s.pid) == "n2"


@thorough
def test_a_namespace_that_a_guest_creates_is_found_before_the_move(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        assert s.ask("ctypes.CDLL(None).unshare(0x10000000)") == 0
        stays_on_its_host(lab, s, "has changed its user namespace since it became a guest")


@long
@pytest.mark.parametrize("launcher", ["bwrap --die-with-parent --ro-bind / /", "unshare --map-root-user --mount"])
def test_a_job_that_creates_its_sandbox_on_a_host_is_refused_while_it_runs_and_finishes(lab: Any, launcher: str) -> None:
    job = "echo ready; until [ -e /tmp/late-sandbox ]; do sleep 0.1; done; echo done"
    pid = lab.spawn("n1", f"exec mosrun -N n2 {launcher} sh -c '{job}'", 1000)
    lab.wait_for(lambda: "ready" in lab.output("n1", pid), "the job runs")
    for to in ("n3", "home"):
        (found,) = refusal(lab, pid, to)
        assert "has changed its mnt and user namespace since it became a guest" in found
    assert "since it became a guest" in lab.run("n1", f"migrate --checkpoint {pid}", 1000).stderr
    (stop := lab.path("n1", "/tmp/late-sandbox")).touch()
    lab.wait_for(lambda: not lab.alive("n1", pid), "the job's exit")
    stop.unlink()
    assert "done" in lab.output("n1", pid).splitlines()  # bwrap opens /proc, so a warning follows


@thorough
def test_a_sandboxed_guest_that_adds_landlock_rules_does_not_lose_them(lab: Any) -> None:
    with sandboxed(lab, "bwrap") as s:
        s.move("n2")
        s.do("rules = libc.syscall(444, (1 << 8).to_bytes(8, 'little'), 8, 0); assert libc.syscall(446, rules, 0) == 0; os.close(rules)")
        stays_on_its_host(lab, s, "is sandboxed by Landlock")
