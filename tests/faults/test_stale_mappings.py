"""A writer at home stops waiting for a host that is cut off. That is reported for the files that the guest has mapped, and only those."""

from __future__ import annotations

from typing import Any

import pytest

from tests.faults.conftest import HOME
from tests.support.lab.helpers import file_text, wait_text

AT = "/var/tmp/stale-mappings"
JOB = """
import mmap, os, time
unmapped, mapped = open("unmapped"), mmap.mmap(os.open("mapped", os.O_RDONLY), 3, prot=mmap.PROT_READ)
print(mapped[:], unmapped.read(), flush=True)
while not os.path.exists("end"): time.sleep(0.05)
"""


@pytest.mark.thorough
def test_only_a_mapped_file_causes_a_warning(lab: Any) -> None:
    lab.run(HOME, f"install -d -o 1000 {AT}", check=True)
    lab.run(HOME, "cat > job; echo old | tee mapped unmapped", 1000, cwd=AT, input=JOB, check=True)
    lab.spawn(HOME, "mosrun -N n2 /usr/bin/python3 job > out 2> errors; echo $? > status", cwd=AT)
    wait_text(lab, f"{AT}/out")
    lab.cut("n2")
    try:
        lab.run(HOME, "echo new 1<> unmapped; echo new 1<> mapped", 1000, cwd=AT, check=True)
    finally:
        lab.heal("n2")
    lab.wait_for(lambda: any(f"{AT}/mapped" in e.get("reason", "") for e in lab.events(HOME, kind="error")), "the event")
    lab.run(HOME, "touch end", 1000, cwd=AT, check=True)
    assert wait_text(lab, f"{AT}/status") == "0\n"
    (warning,) = file_text(lab, f"{AT}/errors").splitlines()
    assert f"a program at home opened {AT}/mapped while its host did not answer" in warning
