"""The judgement of what was seen: every kind of obstacle, from plain data."""

from __future__ import annotations

import os
import socket
import stat
from dataclasses import replace
from typing import Any

import pytest

from mig.inspect.against import devices, sandboxes, sessions
from mig.inspect.against.ipc import MQUEUE
from mig.inspect.against.memory import SECRETMEM
from mig.inspect.against.obstacle import Obstacle
from mig.inspect.against.pipes import pipe_direction
from mig.inspect.against.terminals import pts_index
from mig.inspect.reasons import KINDS, cannot_move, obstacles, sentence
from mig.inspect.sandbox import BY, PROFILE, is_enforced
from mig.inspect.snapshot import Holder, Mapping, Member, OpenFile, Socket, TreeSnapshot
from mig.kernel.procfs import LONG_PATH

PTS = os.makedev(136, 3)
CHR, BLK, REG, FIFO = stat.S_IFCHR | 0o600, stat.S_IFBLK | 0o600, stat.S_IFREG | 0o644, stat.S_IFIFO | 0o600
SHELL = Holder(70, "bash", 1, "rw")
MIB = 1 << 20


def member(pid: int = 100, **k: Any) -> Member:
    return Member(pid, k.pop("comm", "job"), **({"sid": 50, "ppid": 70} | k))


def scene_of(m: Member, *more: Member, **k: Any) -> TreeSnapshot:
    return TreeSnapshot((m, *more), **k)


def found(scene: TreeSnapshot) -> list[str]:
    return [o.kind for o in obstacles(scene)]


def with_file(f: OpenFile, **k: Any) -> list[str]:
    return found(scene_of(member(files=(f,), tty_nr=k.pop("tty_nr", 0)), **k))


def unix(fd: int = 3, ino: int = 9, peer: int = 0, **k: Any) -> OpenFile:
    return OpenFile(fd, f"socket:[{ino}]", socket=Socket(socket.AF_UNIX, k.pop("type", socket.SOCK_STREAM), ino, peer=peer, **k))


TCP = Socket(socket.AF_INET, socket.SOCK_STREAM, 9, "1.2.3.4:5", protocol=socket.IPPROTO_TCP)
AIO_RING = Mapping("/[aio] (deleted)", True, True, (0, 1), 45)
PROCESS = [
    ("init", member(1)),
    ("kernel-thread", member(kernel_thread=True)),
    ("zombie", member(state="Z")),
    ("dead-leader", member(state="Z", threads=3)),
    ("lone-thread", member(threads=2, lone_thread=101)),
    ("direct-aio", member(files=(OpenFile(3, "/data/x", os.O_DIRECT, mode=REG),), mappings=(AIO_RING,))),
    ("path-descriptor", member(files=(OpenFile(3, "/memfd:x (deleted)", os.O_PATH),))),
    ("hidden", member(hidden=True)),
    ("traced", member(tracer=4)),
    ("ours", member(role="omdiscd")),
    ("deputy", member(role="deputy")),
    ("32-bit", member(bits=32)),
    ("address-space", member(address_space=124 << 40)),
    ("fake-root", member(fake_root="fakeroot")),
    ("vdso", member(lacks_vdso=True)),
    ("vfork", member(borrows_memory_of="its parent, make (7)")),
    ("sandbox", member(shut_in="Landlock")),
    ("sandbox", member(shut_in="seccomp")),
    ("session-leader", member(sid=100, tty_nr=PTS)),
    ("outside-session", member(sid=0)),
    ("console", member(tty_nr=os.makedev(4, 1))),
    ("console", member(tty_nr=os.makedev(4, 64))),
    ("sandbox", member(shut_in=BY[PROFILE])),
    ("set-id", member(exe="/usr/bin/ssh-agent", exe_set_id=True)),
    ("set-id", member(cwd="/project/x (deleted)", cwd_set_id=True)),
    ("working-directory", member(cwd="/proc/70")),
    ("working-directory", member(cwd="/proc/sys/vm")),
    ("working-directory", member(cwd="/dev/disk")),
    ("ghost", member(exe="/tmp/a", exe_ghost=65 * MIB)),
]
FILES = [
    ("other-terminal", OpenFile(3, "/dev/tty1", mode=CHR, rdev=os.makedev(4, 1), terminal=os.makedev(4, 1)), {}),
    ("other-terminal", OpenFile(3, "/dev/tty", mode=CHR, rdev=os.makedev(5, 0), terminal=os.makedev(4, 64)), {"tty_nr": PTS}),
    ("pty-master", OpenFile(3, "/dev/ptmx", mode=CHR, rdev=os.makedev(5, 2), tty_index=4), {"held": {"/dev/pts/4": [SHELL]}}),
    ("pty-master", OpenFile(3, "/dev/ptmx", mode=CHR, rdev=os.makedev(5, 2), tty_index=4), {"same": {(100, 3): [SHELL]}}),
    ("inet-socket", OpenFile(3, "socket:[9]", socket=Socket(socket.AF_INET, socket.SOCK_STREAM, 9, protocol=socket.IPPROTO_SCTP)), {}),
    ("inet-socket", OpenFile(3, "socket:[9]", socket=Socket(socket.AF_INET6, socket.SOCK_RAW, 9, protocol=58)), {}),
    ("inet-socket", OpenFile(3, "socket:[9]", socket=replace(TCP, device="eth1")), {}),
    ("multipath-tcp", OpenFile(3, "socket:[9]", socket=replace(TCP, protocol=262)), {}),
    ("socket-state", OpenFile(3, "socket:[9]", socket=replace(TCP, extra="kernel TLS")), {}),
    ("unaccepted", OpenFile(3, "socket:[9]", socket=replace(TCP, listening=True, stalled=True)), {}),
    ("deleted-special", OpenFile(3, "/tmp/x (deleted)", mode=CHR, rdev=os.makedev(1, 3)), {}),
    ("deleted-special", OpenFile(3, "/tmp/x (deleted)", os.O_PATH, mode=stat.S_IFSOCK), {}),
    ("set-id", OpenFile(3, "/memfd:x (deleted)", mode=REG | stat.S_ISUID), {}),
    ("kernel-file", OpenFile(3, "/dev/disk", mode=stat.S_IFDIR), {}),
    ("inet-shared", OpenFile(3, "socket:[9]", socket=TCP), {"held": {"socket:[9]": [SHELL]}}),
    ("hosts-network", OpenFile(3, "socket:[9]", socket=TCP), {"guest": True, "homes_network": False}),
    ("socket", OpenFile(3, "socket:[9]", socket=Socket(socket.AF_NETLINK, socket.SOCK_RAW, 9)), {}),
    ("socket", OpenFile(3, "socket:[9]", socket=Socket(77, socket.SOCK_RAW, 9)), {}),
    ("unix-peer", unix(peer=10), {}),
    ("unix-peer", unix(peer=10), {"held": {"socket:[10]": [SHELL]}}),
    ("unix-peer", unix(), {"held": {"socket:[9]": [SHELL]}}),
    *(
        ("unix-peer" if "wayland" in name else "desktop", unix(peer=10, where=name), {"held": {"socket:[10]": [SHELL]}})
        for name in ("@/tmp/.X11-unix/X0", "/run/user/1000/wayland-0", "/run/user/1000/bus", "/run/dbus/system_bus_socket", "@/tmp/dbus-a1")
    ),
    ("unix-listener", unix(listening=True, bound=True, where="/run/x"), {}),
    ("dotnet-diagnostics", unix(listening=True, bound=True, where="/tmp/dotnet-diagnostic-100-7-socket"), {}),
    ("unix-listener", unix(bound=True, type=socket.SOCK_DGRAM, where="/run/x"), {}),
    ("abstract-socket", unix(listening=True, bound=True, where="@x"), {"own_sockets": True}),
    ("unix-peer", unix(listening=True, bound=True, where="/run/x"), {"own_sockets": True, "held": {"socket:[9]": [SHELL]}}),
    ("device", OpenFile(3, "/dev/kmsg", mode=CHR, rdev=os.makedev(1, 11)), {}),
    ("device", OpenFile(3, "/dev/fuse", mode=CHR, rdev=os.makedev(10, 229)), {}),
    ("device", OpenFile(3, "/dev/vda", mode=BLK, rdev=os.makedev(1, 3)), {}),
    ("gpu", OpenFile(3, "/dev/dri/renderD128", mode=CHR, rdev=os.makedev(226, 128)), {}),
    ("io_uring", OpenFile(3, "anon_inode:[io_uring]"), {}),
    ("io_uring", OpenFile(3, "anon_inode:[io_uring]", ring=True), {"same": {(100, 3): [SHELL]}}),
    ("kernel-object", OpenFile(3, "anon_inode:[userfaultfd]"), {}),
    ("kernel-object", OpenFile(3, "anon_inode:bpf-map"), {}),
    ("kernel-object", OpenFile(3, "anon_inode:[perf_event]"), {}),
    ("file-watch", OpenFile(3, "anon_inode:inotify"), {}),
    ("file-watch", OpenFile(3, "anon_inode:[fanotify]"), {}),
    ("semaphore", OpenFile(3, "anon_inode:[eventfd]", semaphore=True), {}),
    ("pidfd", OpenFile(3, "anon_inode:[pidfd]", watched_pid=70), {}),
    ("shared-object", OpenFile(3, "anon_inode:[eventfd]"), {"same": {(100, 3): [SHELL]}}),
    ("fifo", OpenFile(3, "/tmp/fifo", mode=FIFO), {"held": {"/tmp/fifo": [SHELL]}}),
    ("two-way-pipe", OpenFile(3, "pipe:[5]", os.O_RDWR), {"held": {"pipe:[5]": [SHELL]}}),
    ("packet-pipe", OpenFile(3, "pipe:[5]", os.O_WRONLY | os.O_DIRECT), {}),
    ("packet-pipe", OpenFile(3, "/tmp/fifo", os.O_RDWR | os.O_DIRECT, mode=FIFO), {}),
    ("long-path", OpenFile(3, LONG_PATH, mode=REG), {}),
    ("other-mount", OpenFile(3, "/data/x", mnt_id=9, mode=REG), {"mounts": frozenset({1, 2})}),
    ("ghost", OpenFile(3, "/data/x (deleted)", mode=REG, disk=65 * MIB), {}),
    ("shared-deleted", OpenFile(3, "/tmp/x (deleted)", mode=REG), {"held": {"/tmp/x (deleted)": [SHELL]}}),
    ("proc-file", OpenFile(3, "/proc/70/stat", mode=REG), {}),
    ("proc-file", OpenFile(3, "/proc/70 (deleted)", mode=stat.S_IFDIR), {}),
    ("kernel-file", OpenFile(3, "/proc/100/pagemap", mode=REG), {}),
    ("kernel-file", OpenFile(3, "/proc/100/mem", mode=REG), {}),
    ("kernel-file", OpenFile(3, "/proc/100/oom_score_adj", os.O_RDWR, mode=REG), {}),
    ("kernel-file", OpenFile(3, "/proc/sys/vm/swappiness", mode=REG), {}),
    ("kernel-file", OpenFile(3, "net:[4026531840]"), {}),
    ("message-queue", OpenFile(3, "/q", mnt_id=9, mode=REG, filesystem=MQUEUE), {"mounts": frozenset({1, 2})}),
    ("lease", OpenFile(3, "/data/x", mode=REG, lease=True), {}),
    ("locked-directory", OpenFile(3, "/data", mode=stat.S_IFDIR | 0o755, locked=True), {}),
    ("shared-memory", OpenFile(3, "/memfd:x (deleted)", mode=REG), {"held": {"/memfd:x (deleted)": [SHELL]}}),
    ("ghost", OpenFile(3, "/dev/shm/x (deleted)", mode=REG, disk=4001 * MIB), {}),
    ("secret-memory", OpenFile(3, "/secretmem (deleted)", mode=REG, filesystem=SECRETMEM), {"mounts": frozenset({1, 2})}),
]
MAPPINGS = [
    ("shared-memory", Mapping("/dev/zero (deleted)", True, True, (0, 1), 44)),
    ("shared-memory", Mapping("/data/db", True, True, (0, 1), 44)),
    ("shared-memory", Mapping("/dev/shm/x", True, True, (0, 1), 44)),
    ("secret-memory", Mapping("/secretmem (deleted)", True, True, (0, 1), 45)),
    ("sealed-memory", Mapping("/memfd:x (deleted)", True, False, (0, 1), 45, sealed=True)),
    ("mapped-socket", Mapping("socket:[45]", False, False, (0, 8), 45)),
    ("sysv-memory", Mapping("/SYSV00000000 (deleted)", True, True, (0, 1), 45)),
    ("huge-pages", Mapping("/anon_hugepage (deleted)", False, True, (0, 15), 46)),
    ("huge-pages", Mapping("/dev/hugepages/x", True, True, (0, 15), 46)),
    ("io_uring", Mapping("anon_inode:[io_uring]", True, True, (0, 15), 46)),
    ("kernel-object", Mapping("anon_inode:[perf_event]", True, True, (0, 15), 46)),
    ("gpu", Mapping("/dev/nvidia0", True, True, (0, 15), 46)),
    ("set-id", Mapping("/tmp/x (deleted)", False, False, (8, 1), 46, set_id=True)),
    ("device", Mapping("/dev/mem", True, True, (0, 15), 46)),
    ("ghost", Mapping("/usr/lib/x.so (deleted)", False, False, (8, 1), 46, 65 * MIB)),
]
WORLD: dict[str, Any] = {"mapped": {((0, 1), 44): [SHELL]}, "hugetlbfs": ("/dev/hugepages",)}


@pytest.mark.parametrize(("kind", "m"), PROCESS)
def test_a_process_that_cannot_move(kind: str, m: Member) -> None:
    assert found(scene_of(m)) == [kind]


@pytest.mark.parametrize(("kind", "f", "around"), FILES)
def test_a_descriptor_that_cannot_move(kind: str, f: OpenFile, around: dict[str, Any]) -> None:
    assert with_file(f, **around) == [kind]


@pytest.mark.parametrize(("kind", "v"), MAPPINGS)
def test_a_mapping_that_cannot_move(kind: str, v: Mapping) -> None:
    assert found(scene_of(member(mappings=(v,)), **WORLD)) == [kind]


def test_only_an_enforcing_profile_can_be_mistaken_for_landlock() -> None:
    lenient = ["", "unconfined", "vscode (unconfined)", "nginx (complain)", "unconfined_u:unconfined_r:unconfined_t:s0"]
    strict = ["/usr/bin/man (enforce)", "system_u:system_r:httpd_t:s0"]
    assert [label for label in lenient + strict if is_enforced(label)] == strict


@pytest.mark.parametrize("name", ["listener-k2v_0x1q", "sock-d1d57334ead5"])
def test_the_sockets_of_multiprocessing_need_no_declaration(name: str) -> None:
    assert with_file(unix(listening=True, bound=True, where=f"/tmp/pymp-_zqhl090/{name}")) == []
    assert with_file(unix(listening=True, bound=True, where=f"/tmp/{name}")) == ["unix-listener"]


def test_every_kind_has_a_case_here() -> None:
    tried = {c[0] for c in (*PROCESS, *FILES, *MAPPINGS)} | {*sessions.KINDS, "asker", "sysv-object", "shared-directory", "exit-signal"}
    # the others are found in real processes: tests/kernel/inspect/test_device_numbers.py and test_sandboxes.py
    assert tried | set(devices.KINDS) | set(sandboxes.KINDS) | {"unreachable"} == set(KINDS)


def test_a_member_of_another_session_whose_leader_is_elsewhere() -> None:
    assert found(scene_of(member(), member(101, sid=99))) == ["foreign-session"]
    assert found(scene_of(member(), member(101, sid=101), member(102, sid=101, ppid=101))) == []


@pytest.mark.parametrize(
    ("others", "orphans", "foreign"),
    [
        pytest.param({101: (100, 101), 102: (100, 101)}, (), [102], id="adopted by the root"),
        pytest.param({101: (100, 101), 102: (1, 101)}, (102,), [], id="adopted by init"),
        pytest.param({101: (100, 101), 102: (101, 102), 103: (102, 101)}, (), [], id="forked before its parent's setsid"),
        pytest.param({101: (100, 101), 102: (101, 50)}, (), [102], id="the same, in a session from outside"),
        pytest.param({101: (1, 99), 102: (101, 102), 103: (102, 99)}, (101,), [], id="the same, in an orphan's session"),
        pytest.param({101: (100, 101), 102: (101, 102), 103: (102, 103), 104: (103, 102), 105: (103, 101)}, (), [105], id="born twice"),
    ],
)
def test_sessions_that_can_be_inherited(others: dict[int, tuple[int, int]], orphans: tuple[int, ...], foreign: list[int]) -> None:
    scene = scene_of(member(), *(member(pid, ppid=ppid, sid=sid) for pid, (ppid, sid) in others.items()), orphans=frozenset(orphans))
    assert [o.member.pid for o in obstacles(scene)] == foreign


def test_a_filter_matters_for_who_gets_a_deputy() -> None:
    assert found(scene_of(member(), member(101, shut_in="seccomp"))) == []
    assert found(scene_of(member(), member(101, shut_in="Landlock"))) == ["sandbox"]


def test_a_working_directory_shared_within_the_tree() -> None:
    shares = "its parent, job (100)"
    assert found(scene_of(member(), member(101, shares_directory_with=shares))) == ["shared-directory"]
    assert found(scene_of(member(shares_directory_with="its parent, bash (70)"))) == []


def test_only_the_root_keeps_another_exit_signal() -> None:
    assert found(scene_of(member(exit_signal=0), member(101, exit_signal=0))) == ["exit-signal"]


def test_system_v_memory_is_told_once() -> None:
    attached = Mapping("/SYSV00000000 (deleted)", True, True, (0, 1), 45)
    used = {100: ["shared memory 45", "semaphores 3"]}
    assert found(scene_of(member(), sysv=used)) == ["sysv-object", "sysv-object"]
    assert found(scene_of(member(mappings=(attached,)), sysv=used)) == ["sysv-object", "sysv-memory"]


HARMLESS = [
    OpenFile(0, "/dev/null", mode=CHR, rdev=os.makedev(1, 3)),
    OpenFile(1, "/dev/pts/3", mode=CHR, rdev=PTS, terminal=PTS),
    OpenFile(2, "/dev/tty", mode=CHR, rdev=os.makedev(5, 0), terminal=PTS),
    OpenFile(3, "/etc/passwd", mode=REG, mnt_id=1),
    OpenFile(4, "/tmp/gone (deleted)", mode=REG, disk=63 * MIB, mnt_id=1),
    OpenFile(5, "/dev/shm/gone (deleted)", mode=REG, disk=65 * MIB, mnt_id=2),
    OpenFile(5, "/dev/shm/named", mode=REG, mnt_id=2),
    OpenFile(6, "anon_inode:[eventpoll]"),
    OpenFile(6, "/proc/100/fd", mode=stat.S_IFDIR, mnt_id=1),
    OpenFile(6, "/proc/pressure/cpu", mode=REG, mnt_id=1),
    OpenFile(7, "anon_inode:[pidfd]", watched_pid=100),
    OpenFile(8, "anon_inode:[pidfd]", watched_pid=-1),
    OpenFile(9, "/tmp/fifo", mode=FIFO, mnt_id=1),
    OpenFile(10, "/memfd:x (deleted)", mode=REG, mnt_id=0),
    OpenFile(11, "/proc/100/status", mode=REG, mnt_id=1),
    OpenFile(12, "pipe:[5]", os.O_RDONLY),
    OpenFile(13, "pipe:[6]", os.O_RDWR),
    unix(14, 20, 21),
    unix(15, 21, 20),
    unix(16, 22),
    OpenFile(17, "/dev/ptmx", mode=CHR, rdev=os.makedev(5, 2), tty_index=8),
    OpenFile(18, "/dev/pts/8", mode=CHR, rdev=os.makedev(136, 8), terminal=os.makedev(136, 8)),
    OpenFile(19, "/dev/pts/9", mode=CHR, rdev=os.makedev(136, 9), terminal=os.makedev(136, 9)),  # not its controlling one
    OpenFile(20, "/dev/pts/10 (deleted)", mode=CHR, rdev=os.makedev(136, 10)),  # hung up
    OpenFile(21, "/dev/tty", mode=CHR, rdev=os.makedev(5, 0)),
]


def test_what_travels_or_is_proxied_is_no_obstacle() -> None:
    maps = (
        Mapping("/dev/zero (deleted)", True, True, (0, 1), 50),
        Mapping("/usr/lib/gconv.cache", True, False, (8, 1), 51),
        Mapping("/usr/lib/x.so (deleted)", False, False, (8, 1), 46, MIB),
        Mapping("/dev/zero", False, True, (0, 6), 5),
    )
    m = member(files=tuple(HARMLESS), mappings=maps, tty_nr=PTS)
    assert cannot_move(scene_of(m, held={"pipe:[5]": [SHELL]}, mounts=frozenset({1, 2}))) == []


def test_a_session_leader_without_a_terminal_or_with_one_served_inside_may_move() -> None:
    assert found(scene_of(member(sid=100))) == []
    master = OpenFile(3, "/dev/ptmx", mode=CHR, rdev=os.makedev(5, 2), tty_index=3)
    assert found(scene_of(member(files=(master,)), member(101, sid=101, tty_nr=PTS))) == []


def test_zombies_below_the_root_travel_but_a_dead_main_thread_does_not() -> None:
    assert found(scene_of(member(), member(101, state="Z"))) == []
    assert found(scene_of(member(), member(101, state="Z", threads=2))) == ["dead-leader"]


def test_whatever_hangs_below_init_does_not_matter() -> None:
    assert found(scene_of(member(1), member(2, tracer=5))) == ["init"]


def test_a_guest_is_only_asked_what_is_new() -> None:
    m = member(sid=100, tty_nr=PTS, files=(OpenFile(0, "pipe:[5]", os.O_RDWR), unix(3, 9, 10)))
    assert found(scene_of(m, guest=True, known_pipes={"pipe:[5]": 0})) == ["unix-peer"]


def test_one_sentence_names_process_descriptors_and_remedy() -> None:
    s = Socket(socket.AF_INET, socket.SOCK_STREAM, 9, "10.0.0.1:5000 to 10.0.0.2:80", protocol=socket.IPPROTO_SCTP)
    m = member(files=(OpenFile(3, "socket:[9]", socket=s), OpenFile(7, "socket:[9]", socket=s)))
    (reason,) = cannot_move(scene_of(m))
    assert reason == ("job (100) has a SCTP socket (10.0.0.1:5000 to 10.0.0.2:80) open as descriptors 3, 7: close it, or run it at home")


def test_who_asks_is_named_and_what_he_has_open_is_not() -> None:
    migrate = member(101, comm="migrate", ppid=100, files=(unix(3, 9, 10),))
    assert found(scene_of(member(), migrate)) == ["unix-peer"]
    assert found(scene_of(member(), migrate, asker=101)) == ["asker"]
    assert found(scene_of(member(), asker=101)) == []


def test_every_reason_of_several_processes_is_listed() -> None:
    bad = (OpenFile(3, "anon_inode:[io_uring]"), OpenFile(4, "/dev/kmsg", mode=CHR, rdev=os.makedev(1, 11)))
    reasons = cannot_move(scene_of(member(files=bad), member(101, comm="kid", files=bad)))
    assert len(reasons) == 4
    assert [r.split(")")[0] for r in reasons] == ["job (100", "job (100", "kid (101", "kid (101"]


def test_many_holders_and_descriptors_are_shortened() -> None:
    crowd = [Holder(n, f"p{n}") for n in range(5)] + [Holder(0, "p0")]
    files = tuple(OpenFile(n, "pipe:[5]", os.O_RDWR) for n in range(10))
    (reason,) = cannot_move(scene_of(member(files=files), held={"pipe:[5]": crowd}))
    assert "descriptors 0, 1, 2, 3, 4, 5, 6, 7 …" in reason
    assert "p0 (0), p1 (1), p2 (2) and others" in reason


R, W = os.O_RDONLY, os.O_WRONLY


@pytest.mark.parametrize(("flags", "direction"), [((R,), "r"), ((W, W), "w"), ((R, W), "rw")])
def test_the_direction_of_a_pipe_is_that_of_the_whole_tree(flags: tuple[int, ...], direction: str) -> None:
    members = [member(100 + n, files=(OpenFile(3, "pipe:[5]", f | os.O_NONBLOCK),)) for n, f in enumerate(flags)]
    assert pipe_direction(scene_of(*members), "pipe:[5]") == direction


def test_pseudo_terminals_by_device_number() -> None:
    assert pts_index(os.makedev(136, 0)) == 0
    assert pts_index(os.makedev(136, 300)) == 300
    assert pts_index(os.makedev(137, 1)) == 257
    assert pts_index(os.makedev(4, 1)) == -1
    assert pts_index(0) == -1


def test_all_sentences_can_be_filled() -> None:
    m = member()
    for kind in KINDS:
        said = sentence(Obstacle(kind, m, "WHAT", "OTHER"), [3])
        assert said.startswith("job (100)") or kind == "dead-leader"
        assert "{" not in said


@pytest.mark.parametrize("name", ["/run/postgresql/.s.PGSQL.5432", "/run/systemd/journal/stdout", "/tmp/ssh-x/agent.7", "/srv/wayland-0/x"])
def test_connections_to_services_go_along(name: str) -> None:
    assert with_file(unix(peer=10, where=name), held={"socket:[10]": [SHELL]}) == []


def test_its_user_may_move_a_program_of_the_desktop_that_can_do_without_descriptors() -> None:
    assert with_file(unix(peer=10, where="@/tmp/.X11-unix/X0"), by_hand=True) == []
    assert with_file(unix(peer=10, where="/run/user/1000/wayland-0"), by_hand=True) == ["unix-peer"]
