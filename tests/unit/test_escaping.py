"""Names are bytes: in messages, journals, the log, tables and JSON."""

from __future__ import annotations

import base64
import json
import logging
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from omdiscd import event_text
from omdiscd.gossip.seal import Seal
from omtools import mosps, mosrun, output
from omtools.mosmon.model import Model, Snapshot, View
from omtools.tables import cells

from mig import escaping, logs, wire
from mig.kernel import mounts, procfs
from mig.migration.journal import Journal
from tests.support.models.control_socket import with_control
from tests.support.models.mosmon_rows import guest, node

CUT = "вычисления".encode()[:15]
NAMES = [
    CUT, b"\xff", b"M\xfcller", b"a\nb", b"\x1b]0;mine\x07", b"\tx\r", "漢字\u3000表".encode(), "\u202eevil".encode(), b"caf\xc3\xa9",
    b"\xed\xa0\x80",
]  # fmt: skip
"""As the kernel gives them; the last one is what UTF-8 forbids: half a character of UTF-16."""
all_names = pytest.mark.parametrize("name", NAMES, ids=ascii)


@all_names
def test_messages_and_journals_carry_any_bytes(name: bytes, tmp_path: Path) -> None:
    text = os.fsdecode(name)
    here, there = socket.socketpair()
    with here, there:
        wire.send(here, comm=text, argv=[text], by={text: 1})
        got = wire.recv(there)
    assert got == {"comm": text, "argv": [text], "by": {text: 1}}
    assert os.fsencode(got["comm"]) == name
    journal = Journal("1-2-3", "source", tmp_path)
    journal.write("BEGIN", comm=text)
    assert [r.data for r in journal.read()] == [{"comm": text}]


@all_names
def test_the_control_socket_carries_any_bytes(name: bytes, tmp_path: Path) -> None:
    text = os.fsdecode(name)

    async def body(ask: Any, _: Any) -> None:
        (answer,) = await ask(op="echo", say=text)
        assert answer["said"] == text

    with_control(tmp_path, body)


def test_a_datagram_is_text_whatever_a_node_is_called() -> None:
    """Gossip of a node whose name is none must neither fail nor be dropped by those who expect text."""
    seal, other = Seal(bytes(32), 1, 1), Seal(bytes(32), 2, 1)
    assert other.open(seal.seal({"n": os.fsdecode(b"M\xfcller")}))["n"] == "M?ller"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        (b"plain name", "plain name"), ("Größe 漢字".encode(), "Größe 漢字"), (b"M\xfcller", r"M\xfcller"), (CUT, r"вычисле\xd0"),
        (b"a\nb\tc\r", r"a\nb\tc\r"), (b"\x1b[2J\x07", r"\x1b[2J\x07"), ("\u202egnp.exe\x85".encode(), r"\u202egnp.exe\u0085"),
        ("\U000e0001".encode(), r"\U000e0001"),
    ],
)  # fmt: skip
def test_what_people_see_is_one_line_that_steers_nothing(name: bytes, text: str) -> None:
    shown = escaping.shown(os.fsdecode(name))
    assert shown == text and shown.isprintable()


@all_names
def test_tables_events_and_errors_show_every_name(name: bytes, capsys: pytest.CaptureFixture[str]) -> None:
    comm = os.fsdecode(name)
    shown = escaping.shown(comm)
    output.table([mosps.row(guest(1, comm=comm))], mosps.COLUMNS)
    _, row = capsys.readouterr().out.splitlines()
    assert shown in row and row.isprintable()
    assert shown in event_text.line({"kind": "move", "pid": 1, "comm": comm})
    output.complain(output.BadInput(f"{comm} (1)", reasons=[comm], hint=comm), "migrate")
    said = capsys.readouterr().err
    assert said.splitlines() == [f"migrate: {shown} (1)", f"  - {shown}", f"  ({shown})"]


@all_names
def test_what_was_typed_wrong_is_quoted_as_every_name(name: bytes, capsys: pytest.CaptureFixture[str]) -> None:
    typed = os.fsdecode(name)
    shown = escaping.shown(typed)
    assert mosrun.main([f"./{typed}"]) == 127
    assert capsys.readouterr().err == f"mosrun: ./{shown}: No such file or directory\n"
    parser = output.parser("migrate", "")
    parser.add_argument("pid", type=output.process_number)
    for args in ([typed], ["1", typed]):
        with pytest.raises(SystemExit):
            parser.parse_args(args)
        assert shown in capsys.readouterr().err.splitlines()[-1]


@all_names
def test_json_is_text_and_gives_the_name_back(name: bytes, capsys: pytest.CaptureFixture[str]) -> None:
    comm = os.fsdecode(name)
    output.print_json([mosps.row(guest(1, comm=comm) | {"cantmove": ["locked", comm]})])
    out = capsys.readouterr().out
    assert r"\ud" not in out, "half a character of UTF-16, which strict readers refuse"
    (row,) = json.loads(out)
    assert row["comm"] == name.decode(errors="replace")
    back = base64.b64decode(row["comm_b64"]) if "comm_b64" in row else row["comm"].encode()
    assert back == name
    why = row.get("cantmove_b64")
    assert (base64.b64decode(why[1]) if why else row["cantmove"][1].encode()) == name
    assert ("comm_b64" in row) == (not escaping.is_text(comm))


def test_nobody_writes_lines_into_the_log_by_a_name() -> None:
    code = "from mig import logs; import logging; logs.to_stderr(); logging.warning('%s runs', 'x\\n<0>all is lost\\x1b[2J\\udcff')"
    said = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stderr.decode()
    assert said.endswith(r"WARNING x\n<0>all is lost\x1b[2J\xff runs" + "\n") and said.count("\n") == 1
    try:
        raise ValueError("two\nlines")
    except ValueError:
        record = logging.LogRecord("x", logging.ERROR, "f", 1, "a\nb", (), sys.exc_info())
    lines = logs.JournalFormatter().format(record).split("\n")
    assert lines[0] == r"<3>a\nb" and len(lines) > 3 and all(x.startswith("<3>") for x in lines)


@all_names
def test_mosmon_draws_every_name_in_its_cells(name: bytes) -> None:
    model = Model()
    model.view = View.PROCESSES
    model.update(Snapshot(nodes=[node("n1")], guests=[guest(1, comm=os.fsdecode(name))]))
    lines = model.render(120, 20).lines()
    assert any(escaping.shown(os.fsdecode(name)) in x for x in lines)
    assert all(x.isprintable() and cells(x) <= 120 for x in lines)


def test_mounts_have_the_names_that_they_have() -> None:
    data = b"none /media/M\\040\xfc\\012\\134x\r ext4 rw,noatime 0 0\ncgroup /sys/fs/cgroup/cpu cgroup rw,cpu,cpuacct 0 0\n"
    usb, cpu = mounts.parse(data)
    assert os.fsencode(usb.where) == b"/media/M \xfc\n\\x\r" and usb.options == {"rw", "noatime"}
    assert cpu.kind == "cgroup" and "cpu" in cpu.options
    info = b"36 35 98:0 /mnt1 /mnt\\040\xe9\r rw,noatime master:1 - hugetlbfs /dev/root rw\n"
    ((number, mount),) = mounts.parse_info(info)
    assert (number, os.fsencode(mount.where), mount.kind) == (36, b"/mnt \xe9\r", "hugetlbfs")


def test_a_path_in_maps_ends_where_the_kernel_ends_it() -> None:
    line = "7f0000000000-7f0000001000 r--p 00001000 08:01 42                         /a\u3000b\x85 c "
    assert procfs.parse_mapping(line).path == "/a\u3000b\x85 c "
    assert procfs.parse_mapping("7f0000000000-7f0000001000 rw-p 00000000 00:00 0 ").path == ""
