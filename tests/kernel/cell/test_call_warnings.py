"""A node that cannot trace its guest's calls says so to the guest's user."""

import subprocess
import sys

WITHOUT_ACCESS = """
import os
from mig.cell.resources.call_warnings import CallWarnings
from mig.kernel import cgroup
warnings, group = CallWarnings("n2"), cgroup.root()
os.setuid(1000)
warnings.watch_files(group, 1)
print(*warnings.take(), *warnings.take(), sep="\\n")
"""


def test_forbidden_tracepoints_cause_one_warning():
    (warning,) = subprocess.check_output([sys.executable, "-c", WITHOUT_ACCESS], text=True).splitlines()
    assert warning.startswith("n2 cannot check whether its locks") and "mosctl doctor" in warning
