"""When a connection to SSSD may be ended."""

from __future__ import annotations

import struct

import pytest

from mig.name_service import SssdSession

VERSION, GETPWUID, SETPWENT, GETPWENT, ENDPWENT, SETGRENT, ENDGRENT = 0x1, 0x12, 0x13, 0x14, 0x15, 0x23, 0x25


@pytest.mark.parametrize("chunk", [1, 7, 100])
@pytest.mark.parametrize(
    ("commands", "may_end"),
    [
        ([], False),
        ([VERSION], False),
        ([VERSION, GETPWUID], True),
        ([VERSION, SETPWENT, GETPWUID], False),
        ([VERSION, GETPWENT], False),
        ([VERSION, SETPWENT, GETPWENT, ENDPWENT], True),
        ([VERSION, SETPWENT, SETGRENT, ENDPWENT], False),
        ([VERSION, SETPWENT, SETGRENT, ENDPWENT, ENDGRENT], True),
    ],
)
def test_only_after_a_lookup_and_outside_of_enumerations(commands: list[int], may_end: bool, chunk: int) -> None:
    session = SssdSession()
    for command in commands:
        message = struct.pack("=5I", 20, command, 0, 0, SETPWENT)
        for follow in (session.on_request, session.on_reply):
            for at in range(0, len(message), chunk):
                follow(message[at : at + chunk])
    assert session.may_end == may_end
