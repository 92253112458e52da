"""Which inotify events the reply to a request that makes or removes a name may overtake."""

import os
import select
import threading

import pytest

from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.kernel import inotify


class Recorder:
    def __init__(self):
        self.names = []

    def is_own_write(self, key, name):
        return False

    def stale(self, directory, name, *, renamed, added):
        self.names.append(name)
        return []


@pytest.fixture
def watched(tmp_path):
    """A watcher of ``tmp_path``, the names that it has processed, and the event of making ``new`` there."""
    (tmp_path / "old").touch()
    (tmp_path / "sub").mkdir()
    mount, st = Recorder(), tmp_path.stat()
    watcher = DirectoryWatcher(lambda: [mount])
    watcher._ready.unregister(watcher._mount_table)  # other tests mount at any time
    watcher.watch(key := (st.st_dev, st.st_ino), fd := os.open(tmp_path, os.O_PATH))
    os.close(fd)
    yield watcher, mount.names, [(key, inotify.IN_CREATE, b"new")]
    watcher.close()


def make(path):
    os.close(os.open(path, os.O_CREAT | os.O_EXCL))


def test_its_own_event_and_writes_to_files_wait_for_the_next_catch_up(watched, tmp_path):
    watcher, processed, own = watched
    (tmp_path / "old").write_text("x")
    assert watcher.postpone()
    make(tmp_path / "new")
    assert watcher.postpone(own) and not processed
    watcher.mark_clean(watcher.batches)
    assert select.select([watcher.dirty], [], [], 0)[0], "input would overtake the write"
    assert watcher.catch_up() and processed == [b"old", b"new"]


@pytest.mark.parametrize(
    "change",
    [
        lambda d: make(d / "other"), lambda d: (d / "old").unlink(), lambda d: (d / "old").rename(d / "other"),
        lambda d: d.chmod(0o711), lambda d: (d / "sub").chmod(0o711), lambda d: (make(d / "new"), (d / "new").unlink()),
    ],
    ids=["create", "unlink", "rename", "chmod", "chmod below", "the same name"],
)  # fmt: skip
def test_a_change_of_a_name_or_directory_is_not_overtaken(watched, tmp_path, change):
    watcher, _, own = watched
    change(tmp_path)
    assert not watcher.postpone()
    make(tmp_path / "new")
    assert not watcher.postpone(own)


def test_a_missing_event_is_no_proof(watched):
    watcher, _, own = watched
    assert not watcher.postpone(own)


def test_another_thread_waits_while_they_are_processed(watched, tmp_path, monkeypatch):
    watcher, _, _ = watched
    (tmp_path / "old").write_text("x")
    assert watcher.postpone()
    order = []
    other = threading.Thread(target=lambda: (watcher.catch_up(), order.append("caught up")))

    def send_slowly(self, messages):
        other.start()
        other.join(0.05)
        order.append("sent")

    monkeypatch.setattr(Recorder, "stale", lambda *_, **__: [b"an invalidation"])
    monkeypatch.setattr(Recorder, "send_invalidations", send_slowly, raising=False)
    assert not watcher.catch_up()
    other.join()
    assert order == ["sent", "caught up"]


def test_one_catch_up_processes_more_events_than_one_read_returns(watched, tmp_path):
    watcher, processed, _ = watched
    for name in (names := [f"{n:0{n % 255}}" for n in range(1000)]):
        make(tmp_path / name)
    assert watcher.catch_up() and processed == [name.encode() for name in names]
