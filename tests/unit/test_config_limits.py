"""A configuration beyond its limits is refused in a few lines, and one within them is read."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from mig import config_limits as limits
from mig.config import Config, load
from mig.errors import BadInput
from mig.trust import keys

REFUSED = {
    "float": ("speed = " + "9" * 400, "line 1: speed = (a very large number): must fit in 64 bits"),
    "hexadecimal": ("port = 0x" + "9" * 5000, "must fit in 64 bits"),
    "in a list": ("allow_uids = [1, 0x" + "9" * 5000 + "]", "must fit in 64 bits"),
    "of another type": ("name = {a = [0x" + "9" * 5000 + "]}", "must be a string"),
    "digits": ("port = " + "9" * 5000, "is not TOML"),
    "table": ("[seeds" + ".a" * 5000 + "]", "limit of 128 dots"),
    "dotted key": ("seeds" + ".a" * 20000 + " = 1", "limit of 128 dots"),
    "quoted parts": ("x = {'#'" + '."\\""' * 200 + " = 1}", "limit of 128 dots"),
    "after strings": ('x = """a""""\ny = \'\'\'"\'\'\'\nz' + ".a" * 200 + " = 1", "limit of 128 dots"),
    "deepest table": ("[seeds" + ".a" * limits.PUNCTUATION + "]", "must be a list"),
    "nesting": ("seeds = " + "[" * 5000 + "]" * 5000, "limit of 128 opening brackets"),
    "keys": ("".join(f"k{i} = 1\n" for i in range(20000)), "limit of 2048 keys"),
    "unknown keys": ("".join(f"k{i} = 1\n" for i in range(50)), "and 30 more"),
    "long key": ("k" * 50000 + " = 1", "unknown key"),
    "long key twice": (f"[{'k' * 20000}]\n" * 2, "is not TOML"),
    "items": ("seeds = [" + "''," * 20000 + "]", "limit of 16384 list items"),
    "wrong items": ("seeds = [" + "'x'," * 1000 + "]", "and 980 more"),
    "string": (f"name = '{'n' * 256}'", "at most 255 characters"),
    "blanks": (" " * 100000 + "\nport = 0", "line 2: port = 0"),
    "lookalikes": ("name = 'x'\njoined = '''\n" + "port = 1\n" * 10000 + "'''\nport = 0", "line 10004: port = 0"),
    "accents": ("# a" + "\u0315\u0300" * 20000 + "\nport = 0", "line 2: port = 0"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_refusal_is_short_and_names_the_cause(tmp_path: Path, case: str) -> None:
    text, cause = REFUSED[case]
    (tmp_path / "c.toml").write_text(text)
    with pytest.raises(BadInput) as e:
        load(tmp_path / "c.toml")
    lines = e.value.lines()
    assert cause in "\n".join(lines) and len(lines) <= 22 and max(map(len, lines)) < 500 + len(str(tmp_path))


def test_an_endless_file() -> None:
    with pytest.raises(BadInput, match="/dev/zero exceeds the configuration's limit of 1048576 bytes"):
        load(Path("/dev/zero"))


@pytest.fixture
def drop_ins(tmp_path: Path) -> Path:
    (tmp_path / "c.toml").touch()
    (tmp_path / "c.toml.d").mkdir()
    return tmp_path / "c.toml.d"


@pytest.mark.parametrize(("text", "count", "limit"), [("#" * 400_000, 3, "1048576 bytes"), ("", 256, "256 files")], ids=["bytes", "files"])
def test_drop_ins_count_together(drop_ins: Path, text: str, count: int, limit: str) -> None:
    for n in range(count - 1):
        (drop_ins / f"{n}.toml").write_text(text)
    assert load(drop_ins.with_suffix("")) == Config()
    (drop_ins / "last.toml").write_text(text)
    with pytest.raises(BadInput, match=f"limit of {limit}"):
        load(drop_ins.with_suffix(""))


def test_a_drop_in_may_be_masked_but_be_no_pipe(drop_ins: Path) -> None:
    (drop_ins / "masked.toml").symlink_to(os.devnull)
    assert load(drop_ins.with_suffix("")) == Config()
    os.mkfifo(drop_ins / "pipe.toml")
    with pytest.raises(BadInput, match=r"pipe\.toml is a pipe"):
        load(drop_ins.with_suffix(""))


def test_every_key_and_a_thousand_seeds_are_within_the_limits(tmp_path: Path) -> None:
    config = Config(seeds=tuple(f"10.0.{n >> 8}.{n & 255}" for n in range(1000)))
    (tmp_path / "c.toml").write_text(config.describe() + "\n# " + "[a.b = c, " * 3000)
    assert load(tmp_path / "c.toml") == config


def test_a_key_file_is_read_whole_or_refused(tmp_path: Path) -> None:
    file, both = tmp_path / "key", [bytes([n]) * keys.SIZE for n in (1, 2)]
    file.touch(0o600)
    file.write_text(f"{both[0].hex()}\n{'#' * 10000}\n{both[1].hex()}\n")
    assert keys.load(file) == both
    os.truncate(file, 1 << 31)
    with pytest.raises(BadInput, match="limit of 65536 bytes"):
        keys.load(file)
