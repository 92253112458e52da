"""A signal that comes while a checkpoint is taken takes effect once, with or without a restart from that checkpoint."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.faults.conftest import HOME, Faults
from tests.support.faults.script_job import Script
from tests.support.lab.helpers import wait_text
from tests.support.waiting import first

COUNTER = """
import os, pathlib, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [40, 41])
pathlib.Path("pid").write_text(str(os.getpid()))
count = 0
while signal.sigwait([40, 41]) == 40:
    count += 1
pathlib.Path("result").write_text(str(count))
pathlib.Path("done").touch()
"""
SCRIPTS = {"root": "exec python3 counter.py", "child": "python3 counter.py; true"}
CASES = [(point, who, then) for then in ("restart", "run") for point in ("after_dump", "after_freeze") for who in SCRIPTS]


@pytest.mark.parametrize("case", first(1, CASES), ids="-".join)
@pytest.mark.thorough
def test_it_is_counted_once(lab, case):
    point, who, then = case
    job, faults = Script(lab, "-".join(case), SCRIPTS[who], "-N", "n2", setup=f"cat > counter.py <<'E'{COUNTER}E"), Faults(lab)
    pid = int(wait_text(lab, f"{job.directory}/pid"))
    lab.wait_for(lambda: lab.alive(HOME, pid), "it has a deputy")
    job.save()
    faults.set("n2", point, "hang")
    with ThreadPoolExecutor() as pool:
        saved = pool.submit(lab.run, HOME, ["migrate", str(job.pid), "--checkpoint"], check=True)
        faults.wait("n2", point)
        job.sh(f"kill -40 {pid}")
        time.sleep(0.3)  # nothing shows that the agent has it
        faults.clear("n2", point)
        saved.result()
    if then == "restart":
        job.kill_host()
        lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored", pid=job.pid), "it is restarted")
    job.sh(f"kill -41 {pid}")
    assert job.result() == "1"
