"""The configuration as people save it: drop-ins, encodings, line ends; what is in force and where it comes from."""

from __future__ import annotations

import codecs
import dataclasses
import os
import random
import re
import string
import subprocess
import sys
import tomllib
import unicodedata
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from omdiscd.gossip.seal import Seal
from omdiscd.reload import Reloader

from mig.config import Config, load, load_all, toml
from mig.config_file import in_force
from mig.config_sources import line_of
from mig.errors import BadInput
from mig.trust import keys

TEXT = '# Zoës Rechner\nname = "atlas-zoë"\nseeds = [\n  "10.0.0.1",\n]\nport = 7444\n'


@pytest.fixture
def main(tmp_path: Path) -> Path:
    (tmp_path / "omdiscd.toml.d").mkdir()
    return tmp_path / "omdiscd.toml"


def drop_in(main: Path, name: str, text: str) -> None:
    (main.parent / "omdiscd.toml.d" / name).write_text(text)


def refused(file: Path) -> str:
    with pytest.raises(BadInput) as e:
        load(file)
    return "\n".join(e.value.lines())


# -- drop-ins ---------------------------------------------------------------------------------------------------------------------


def test_a_later_file_wins_and_others_are_no_drop_ins(main: Path) -> None:
    main.write_text(TEXT)
    drop_in(main, "20-b.toml", "port = 3\nfanout = 4\n")
    drop_in(main, "10-a.toml", "port = 2\nfanout = 2\n")
    for name in (".#20-b.toml", ".hidden.toml", "30.toml~", "30.toml.bak", "README"):
        drop_in(main, name, "port = 99 and no TOML")
    loaded = load_all(main)
    c = loaded.config
    assert (c.name, c.seeds, c.port, c.fanout) == ("atlas-zoë", ("10.0.0.1",), 3, 4)
    assert [s.file.name for s in loaded.origins("port")] == ["omdiscd.toml", "10-a.toml", "20-b.toml"]
    assert loaded.origins("hello_s") == []


def test_drop_ins_are_read_without_a_main_file_unless_it_was_named(main: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    drop_in(main, "a.toml", "port = 2")
    monkeypatch.setattr("mig.paths.CONFIG", main)
    assert load().port == 2
    assert "no configuration file" in refused(main)


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("port = 1\n\nfanot = 2\n", "line 3: unknown key 'fanot'; did you mean 'fanout'?"),
        ('name = """\nfanout = x\n"""\nfanout = "x"\n', "line 4: fanout = 'x': must be a whole number"),
        ("\n[balance]\nx = 1\n", "line 2: unknown key 'balance'"),
        ("\nfanout = 0\n", "line 2: fanout = 0: must be greater than 0"),
        ("port = 1\nport = = 2\n", "(at line 2, column 8): port = = 2"),
        ("```toml\nport = 1\n```\n", "(at line 1, column 1): ```toml"),
        ("port =\u00a01\n", r"(at line 1, column 7): port =\u00a01"),
        ("id = " + "1" * 5000, "is not TOML"),
        ("never = " + "[" * 5000, "limit of 128 opening brackets"),
        ("cpus = nan", "line 1: cpus = nan: must be a number"),
    ],
)
def test_a_mistake_is_told_with_its_file_and_line(main: Path, text: str, told: str) -> None:
    main.write_text("fanout = 3\n")
    drop_in(main, "a.toml", "port = 5\n")
    drop_in(main, "b.toml", text)
    said = refused(main)
    assert told in said and str(main.parent / "omdiscd.toml.d" / "b.toml") in said and "a.toml" not in said


def test_two_values_that_do_not_go_together_are_told_with_a_file(main: Path) -> None:
    main.write_text("suspect_s = 9\n")
    assert f"{main}, line 1: dead_s = 8.0: must be greater than suspect_s = 9.0" in refused(main)


def test_what_cannot_be_read_is_named(main: Path) -> None:
    (main.parent / "omdiscd.toml.d" / "a.toml").symlink_to("nowhere")
    main.write_text("")
    assert "a.toml" in refused(main)
    (main.parent / "omdiscd.toml.d" / "a.toml").unlink()
    (main.parent / "omdiscd.toml.d" / "a.toml").mkdir()
    assert "a.toml: Is a directory" in refused(main)


def test_a_reload_reads_drop_ins_and_a_bad_one_changes_nothing(main: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mig.paths.KEY", main.with_name("none"))
    main.write_text("max_guests = 5\n")
    config = load(main)
    reloader = Reloader(main, config, Seal(bytes(32), 1, 1), has_key=False, anew=print)
    drop_in(main, "a.toml", "max_guests = 7\nauto = 'all'\n")
    assert reloader.reload() == ["max_guests = 7 (was 5)", "auto = 'all' (was 'mosrun')"]
    drop_in(main, "b.toml", "max_guests = 8\nauto = 'some'\n")
    with pytest.raises(BadInput, match=r"b\.toml"):
        reloader.reload()
    assert (config.max_guests, config.auto) == (7, "all")


# -- as people save it ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ends", ["\n", "\r\n"])
@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
def test_a_byte_order_mark_and_the_line_ends_of_windows_change_nothing(main: Path, mark: bytes, ends: str) -> None:
    main.write_text(TEXT)
    plain = load(main)
    main.write_bytes(mark + TEXT.replace("\n", ends).encode())
    loaded = load_all(main)
    assert loaded.config == plain
    assert loaded.origins("port")[0].place("port") == f"{main}, line 6"


def test_a_name_is_what_people_type_however_its_accents_were_stored(main: Path) -> None:
    main.write_text(unicodedata.normalize("NFD", TEXT))
    assert load(main).name == "atlas-zoë"


ANEW = re.compile(r"^  \(.* or: (.*)\)$", re.MULTILINE)


@pytest.mark.parametrize(
    ("data", "told"),
    [
        (TEXT.encode("utf-16"), "UTF-16"),
        (TEXT.encode("utf-16-le"), "UTF-16LE"),
        (codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"), "UTF-16"),
        (TEXT.encode("utf-16-be"), "UTF-16BE"),
        (TEXT.encode("utf-32"), "UTF-32"),
        (TEXT.encode("latin-1"), "Latin-1 or in another old encoding: line 1 has the byte 0xEB"),
        (TEXT.replace("\n", "\r").encode(), "line 1 of"),
        (TEXT.replace("\n", "\r\r\n").encode(), "line 1 of"),
        (TEXT.replace("[\n", "[\r").encode(), "line 3 of"),
    ],
)
def test_another_encoding_or_line_end_is_named_and_the_command_that_is_told_mends_the_file(main: Path, data: bytes, told: str) -> None:
    main = main.with_name("Zoë's file.toml")
    main.write_bytes(data)
    said = refused(main)
    assert told in said and ("carriage return" in said) == (b"\r" in data)
    command = ANEW.search(said)
    assert command, said
    subprocess.run(["sh", "-c", command[1]], check=True)
    assert load(main) == Config.from_map(tomllib.loads(TEXT))
    assert [f.name for f in main.parent.iterdir() if f.is_file()] == [main.name]


@pytest.mark.parametrize("seed", range(30))
def test_a_key_file_as_editors_and_terminals_leave_it(seed: int) -> None:
    chance = random.Random(seed)
    cluster = [chance.randbytes(keys.SIZE) for _ in range(chance.randint(1, keys.MOST))]
    lines = keys.text(cluster).splitlines()
    lines = [chance.choice((line, line.upper(), f"  {line}\t ", line.partition(" ")[0] + " " * 3)) for line in lines]
    lines.insert(chance.randint(0, len(lines)), chance.choice(("", "# of Zoë", " \t")))
    text = chance.choice(("\n", "\r\n", "\r", "\n\n")).join(lines) + chance.choice(("", "\n", "\r\n", "\n\n\n"))
    encoding = chance.choice(("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "latin-1"))
    assert keys.parse(text.encode(encoding), "file") == cluster, (encoding, text)


# -- what is in force -------------------------------------------------------------------------------------------------------------


def checked(file: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "omdiscd.command", "-c", str(file), "--check-config"]
    none = {"MIG_KEY": str(file.with_name("none"))}
    return subprocess.run(command, env=os.environ | none | environment, capture_output=True, text=True, encoding="utf-8", check=False)


def test_check_config_prints_the_values_as_toml_and_tells_where_they_come_from(main: Path) -> None:
    main.write_text(TEXT)
    drop_in(main, "a.toml", "\nport = 5\n")
    done = checked(main)
    assert done.returncode == 0 and done.stderr == ""
    assert done.stdout.startswith(load(main).describe() + "\n")
    assert Config.from_map(tomllib.loads(done.stdout)) == load(main)
    assert re.search(rf'#   name = "atlas-zoë" +{main}, line 2\n', done.stdout)
    assert re.search(rf"#   port = 5 +{main}\.d/a.toml, line 2, instead of {main}, line 6\n", done.stdout)
    assert "#   hello_s" not in done.stdout


def test_check_config_means_the_same_in_a_terminal_that_lacks_the_letters(main: Path) -> None:
    main.write_text(TEXT.replace("zoë", "zoë-\U0001f980"))
    done = checked(main, LC_ALL="C", PYTHONIOENCODING="ascii")
    assert done.returncode == 0 and done.stderr == "" and done.stdout.isascii()
    assert Config.from_map(tomllib.loads(done.stdout)) == load(main)
    main.write_text('name = "zoë\n')
    assert checked(main, LC_ALL="C", PYTHONIOENCODING="ascii").returncode == 2


def test_without_files_all_is_default(main: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mig.paths.CONFIG", main)
    said = in_force(load_all())
    assert said.startswith(Config().describe()) and "There is no" in said and "#   " not in said


@given(st.text(st.characters(exclude_categories=["Cs"]), max_size=30))
def test_any_text_can_be_told_as_toml(text: str) -> None:
    assert tomllib.loads(f"x = {toml(text)}") == {"x": text}


@pytest.mark.parametrize("seed", range(20))
def test_the_line_of_every_key_is_found(seed: int) -> None:
    chance = random.Random(seed)
    names = chance.sample([f.name for f in dataclasses.fields(Config)], 8)
    text, lines = "", {}
    for name in names:
        text += chance.choice(("", "\n", f"# {chance.choice(names)} = 1\n", "#" + string.punctuation + "\n"))
        lines[name] = text.count("\n") + 1
        quote = chance.choice(("", '"', "'"))
        others = "\n".join(f"{n} = 1" for n in names)
        text += f"{chance.choice(('', ' ', chr(9)))}{quote}{name}{quote} = " + chance.choice(("1", f'"""\n{others}"""', "[\n1,\n2]")) + "\n"
    assert {name: line_of(text, name) for name in names} == lines, text
