"""The dump helper: from outside, from inside a cell's namespaces, and what becomes of it when its parent dies."""

from __future__ import annotations

import asyncio
import os
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mig.criu import build_ids, images, layout, options
from mig.criu.dumper import Dumper
from mig.criu.log import CriuError
from mig.kernel import cgroup, mounts, portable, procfs
from mig.messages.dump_helper import Dumped, Memory
from tests.support.kernel.criu_guest import Guest, Start, guests
from tests.support.waiting import until


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with guests(tmp_path) as begin:
        yield begin


async def dump_once(g: Guest, pid: int, group: Path, **where: object) -> Dumped:
    dumper = await Dumper.start(g.img_fd, **where)  # type: ignore[arg-type]
    try:
        g.group.freeze()
        return await dumper.dump(pid, str(group))
    finally:
        await dumper.close()


@pytest.mark.parametrize("user", [0, 65534])
def test_a_helper_dumps_and_the_guest_comes_back(start: Start, user: int) -> None:
    g = start("count", user=user, group=user, extra_groups=[])
    result = asyncio.run(dump_once(g, g.pid, g.group.path))
    assert result.pages_bytes == sum(f.stat().st_size for f in g.images.glob("pages-*.img")) > 0
    assert result.ms["criu"] > 0
    assert g.group.is_frozen()
    g.end()
    at_dump = len(g.lines())
    g.restore()
    until(lambda: len(g.lines()) > at_dump, "numbers after the restore")


def test_a_program_that_was_replaced_meanwhile_is_not_restored(start: Start) -> None:
    """By another build of the same size."""
    g = start("count")
    builds = build_ids.BuildIds([g.pid]).current()
    asyncio.run(dump_once(g, g.pid, g.group.path))
    images.carry_files(g.images, builds)
    g.end()
    words = builds[str(g.program)]
    program = g.program.read_bytes()
    build = struct.pack(f"<{len(words)}I", *words)
    g.program.write_bytes(program.replace(build, bytes(len(build))))
    with pytest.raises(CriuError) as e:
        g.restore()
    assert "bad build-ID" in e.value.first_error
    os.waitpid(g.pid, 0)
    g.program.write_bytes(program)
    g.restore()


def test_an_older_criu_finds_all_pages_in_the_images(start: Start) -> None:
    """What a node with CRIU 4.1 restores of a dump by 4.2 or newer, which counts pages in another field."""
    g = start("count")
    asyncio.run(dump_once(g, g.pid, g.group.path))
    cls = layout.image("pagemap").pagemap_entry
    count = cls.DESCRIPTOR.fields_by_number[images.COUNT_BEFORE_4_2].name
    data = (g.images / f"pagemap-{g.pid}.img").read_bytes()
    at, counts = 8, []
    while at < len(data):
        (n,) = struct.unpack_from("<I", data, at)
        if at > 8:  # the first entry names the file of the pages
            counts.append(getattr(cls.FromString(data[at + 4 : at + 4 + n]), count))
        at += 4 + n
    assert min(counts) > 0
    assert sum(counts) * 4096 == sum(f.stat().st_size for f in g.images.glob("pages-*.img"))


def test_a_failed_dump_travels_with_its_first_error_and_remedy(start: Start) -> None:
    g = start("device")
    with pytest.raises(CriuError) as e:
        asyncio.run(dump_once(g, g.pid, g.group.path))
    assert "Can't dump file" in e.value.first_error
    assert "device" in e.value.message and e.value.hint


def test_an_unknown_way_of_carrying_memory_is_refused(start: Start) -> None:
    g = start("count")

    async def run() -> None:
        dumper = await Dumper.start(g.img_fd)
        try:
            await dumper.dump(g.pid, str(g.group.path), memory=Memory(mode="telepathy"))
        finally:
            await dumper.close()

    with pytest.raises(CriuError, match="telepathy"):
        asyncio.run(run())


def test_a_helper_that_cannot_enter_says_why(start: Start) -> None:
    g = start("count")
    with pytest.raises(CriuError, match="No such file"):
        asyncio.run(dump_once(g, g.pid, g.group.path, cell_init=2**22 + 1))


def test_a_helper_dumps_inside_a_pid_and_mount_namespace(tmp_path: Path) -> None:
    """As in a cell: pids are the cell's, CRIU is reached under the path that the cell gives it, images go to a directory held open."""
    work = tmp_path / "cell"
    work.mkdir()
    out = tmp_path / "out"
    with guests(tmp_path):
        # the guest's files are opened inside: CRIU cannot follow descriptors from another mount namespace
        guest_line = f"setsid {tmp_path}/criu_guest count > {out} 2>&1"
        script = f"mount --bind {layout.base()} /mnt || exit 1; mkfifo {work}/hold; {guest_line} & read < {work}/hold"
        init = subprocess.Popen(
            ["unshare", "--pid", "--mount", "--ipc", "--uts", "--mount-proc", "--fork", "--kill-child", "sh", "-c", script],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        group = cgroup.Cgroup(cgroup.root() / f"mig-test-criu-{os.getpid()}-cell")
        img = tmp_path / "img"
        img.mkdir()
        img_fd = os.open(img, os.O_RDONLY | os.O_DIRECTORY)
        try:
            until(lambda: out.exists() and "ready" in out.read_text(), "the guest in its namespace")
            cell_init, guest = procfs.tree(init.pid)[1:3]
            inside = procfs.status(guest).nspid[-1]
            assert inside != guest
            group.create()
            group.add(guest)

            async def run() -> Dumped:
                dumper = await Dumper.start(img_fd, cell_init=cell_init, base="/mnt")
                try:
                    group.freeze()
                    return await dumper.dump(inside, str(group.path))
                finally:
                    await dumper.close()

            result = asyncio.run(run())
            assert result.pages_bytes > 0
            assert group.is_frozen()
            assert (img / f"core-{inside}.img").exists()
            assert any(f.name == str(out) for f in images.list_files(img))
        finally:
            os.close(img_fd)
            init.kill()
            init.wait()
            if group.exists():
                group.kill()
                group.remove()


def test_a_helper_dies_with_its_parent(tmp_path: Path) -> None:
    code = (
        "import asyncio, os, sys, time\n"
        "from mig.criu.dumper import Dumper\n"
        "fd = os.open(sys.argv[1], os.O_RDONLY)\n"
        "d = asyncio.run(Dumper.start(fd))\n"
        "print('started', flush=True)\n"
        "time.sleep(60)\n"
    )
    parent = subprocess.Popen([sys.executable, "-c", code, tmp_path], stdout=subprocess.PIPE, text=True)
    assert parent.stdout is not None
    with parent.stdout:
        assert parent.stdout.readline() == "started\n"
        helper, worker = procfs.tree(parent.pid)[1:]
        held = [portable.pidfd_open(p) for p in (helper, worker)]
        parent.kill()
        parent.wait()
    for fd in held:
        try:
            until(lambda fd=fd: gone(fd), "the helper and its worker to end")  # type: ignore[misc]
        finally:
            os.close(fd)


def gone(pidfd: int) -> bool:
    try:
        portable.pidfd_send_signal(pidfd, 0)
    except ProcessLookupError:
        return True
    return False


def test_criu_sets_no_breakpoint(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would cost more than the rest of the dump."""
    monkeypatch.setenv(options.LOG, "4")
    g = start("count")
    asyncio.run(dump_once(g, g.pid, g.group.path))
    log = (g.images / "dump.log").read_text()
    assert "Expecting exit" in log, "it stops at the system calls before the one that it looks for"


def test_a_dump_succeeds_while_the_guest_changes_its_v1_group(start: Start) -> None:
    """omdiscd changes the group when a move begins. CRIU reads the groups twice, from inside and from outside, and compares them."""
    g, done = start("count"), threading.Event()
    groups = [Path(cpu.where, g.group.path.name + side) for side in "ab"] if (cpu := mounts.v1_cpu()) else []

    def regroup() -> None:
        for group in groups:
            group.mkdir()
        while groups and not done.is_set():
            for group in groups:
                (group / "cgroup.procs").write_text(str(g.pid))

    with ThreadPoolExecutor(1) as pool:
        regrouping = pool.submit(regroup)
        try:
            for _ in range(10):
                g.dump()
        finally:
            done.set()
            g.end()
            regrouping.exception()
            for group in groups:
                group.rmdir()
    _, (entry,) = images.read_entries(g.images / "cgroup.img", layout.image("cgroup").cgroup_entry)
    assert {member.name for of_task in entry.sets for member in of_task.ctls} == {""}, "only the unified hierarchy"
