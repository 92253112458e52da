"""Home and the host notice the end of the guard's permit in either order."""

from types import SimpleNamespace

import pytest

from mig.agent.recovery.lease_server import LeaseServer
from mig.agent.stall_reason import StallReasons


@pytest.mark.parametrize(
    ("permit_s", "host_says", "expected"),
    [
        (-0.1, "host", "guard"),
        (0.1, "host", "guard"),  # a slow heartbeat has shortened the host's lease
        (-0.1, "", ""),  # the host has not frozen the guest yet
        (-1.0, "", "guard"),
        (8.0, "host", "host"),
    ],
)
def test_only_the_cause_of_a_stall_is_ever_shown(permit_s, host_says, expected):
    shown = []
    guest = SimpleNamespace(stalls=StallReasons(shown.append), emit=lambda *_, **__: None, row=SimpleNamespace(where="n2"))
    LeaseServer(guest, None, SimpleNamespace(left_s=permit_s, stall_reason="guard"), None).on_host_stall(host_says)
    assert shown[-1] == expected and set(shown) <= {"", expected}
