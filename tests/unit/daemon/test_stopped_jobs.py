"""The last scan of stopped jobs does not keep a node that shuts down from sending its guests away."""

import asyncio
import errno

import pytest
from omdiscd.failover import stopped_jobs


async def hangs():
    await asyncio.Event().wait()


async def fails():
    raise OSError(errno.EIO, "a bad disk")


@pytest.mark.parametrize("scan", [hangs, fails])
def test_a_scan_that_hangs_or_fails_is_only_logged(scan, monkeypatch, caplog):
    monkeypatch.setattr(stopped_jobs, "_SHUTDOWN_S", 0.01)
    monkeypatch.setattr(jobs := stopped_jobs.StoppedJobs(), "scan", scan)
    asyncio.run(jobs.scan_at_shutdown())
    assert "are not recorded" in caplog.text
