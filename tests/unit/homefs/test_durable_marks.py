"""Which checkpoint marks count as durable."""

from __future__ import annotations

import threading

from mig.homefs.undo.writer import durable

REMOTE = 1234


def test_no_mark_is_durable_after_a_change_on_another_machine(tmp_path, monkeypatch):
    monkeypatch.setattr(durable, "_mounted", lambda: ({}, {REMOTE}))
    syncer, noted = durable.MarkSyncer("/"), []
    for mark, devices in enumerate([set(), {REMOTE}, {REMOTE}, set()]):
        syncer.schedule(mark, str(tmp_path), devices)
        for thread in threading.enumerate():
            if thread.name == "safety":
                thread.join()
        noted.append(durable.noted(str(tmp_path)))
    assert noted == [0, 0, 0, 0]
