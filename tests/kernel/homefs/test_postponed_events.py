"""Which inotify events the reply to a request that makes or removes a name may overtake."""

import contextlib
import os
import select

import pytest

from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.kernel import inotify


class Recorder:
    def __init__(self):
        self.names = []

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
    watcher._mounted = select.poll()  # other tests mount at any time
    watcher.watch(key := (st.st_dev, st.st_ino), fd := os.open(tmp_path, os.O_PATH))
    os.close(fd)
    yield watcher, mount.names, [(key, inotify.IN_CREATE, b"new")]
    watcher._mounted.register(watcher._mount_table)
    watcher.close()


def make(path):
    os.close(os.open(path, os.O_CREAT | os.O_EXCL))


def test_its_own_event_and_writes_to_files_wait_for_the_next_catch_up(watched, tmp_path):
    watcher, processed, own = watched
    (tmp_path / "old").write_text("x")
    assert watcher.postpone()
    make(tmp_path / "new")
    assert watcher.postpone(own) and not processed and not watcher.is_caught_up()
    watcher.mark_clean(watcher.batches)
    assert select.select([watcher.dirty], [], [], 0)[0], "input would overtake the write"
    watcher.catch_up()
    assert processed == [b"old", b"new"] and watcher.is_caught_up()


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


def test_another_thread_is_not_caught_up_while_they_are_processed(watched, tmp_path, monkeypatch):
    """That thread has found the lock free just before it was taken."""
    watcher, _, _ = watched
    (tmp_path / "old").write_text("x")
    assert watcher.postpone()
    seen = []
    watcher._lock = type("JustTaken", (contextlib.nullcontext,), {"locked": lambda _: False})()
    monkeypatch.setattr(Recorder, "stale", lambda *_, **__: seen.append(watcher.is_caught_up()) or [])
    watcher.catch_up()
    assert seen == [False] and watcher.is_caught_up()
