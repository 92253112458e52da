"""Home changes names at random; whoever opens a file afterwards sees all of that as home does."""

from __future__ import annotations

import json
import random

import pytest

from tests.support.kernel.homefs_host import Home, Host, Place, Snippet, home, host
from tests.support.waiting import first, some

__all__ = ["home", "host"]

SERVANT = """
import json, shutil
def no_error(do):
    def answer(*a):
        try: return do(*a)
        except OSError as e: return errno.errorcode[e.errno]
    return answer
def make(path, text):
    with open(path, "w") as f: f.write(text)
def replace(path, text):
    make("fresh", text); os.replace("fresh", path)
def remove(path):
    shutil.rmtree(path) if os.path.isdir(path) and not os.path.islink(path) else os.unlink(path)
def exchange(a, b):
    os.rename(a, "between"); os.rename(b, a); os.rename("between", b)
def directory(path): os.mkdir(path)
def point(path, to): os.symlink(to, path)
def read(path): return open(path).read()
def size(path): return os.stat(path).st_size, stat.S_IFMT(os.stat(path).st_mode)
def link(path): return os.readlink(path)
def listed(path): return sorted(os.listdir(path))
def within(path, name):
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try: return os.stat(name, dir_fd=fd).st_size
    finally: os.close(fd)
open("flag", "a").close()
for line in sys.stdin:
    open("flag").close()
    name, *arguments = json.loads(line)
    say(json.dumps(no_error(globals()[name])(*arguments)))
"""


class Servant:
    """Does in a place what it is told."""

    def __init__(self, place: Place) -> None:
        self.snippet: Snippet = place.start(SERVANT)

    def do(self, *call: object) -> object:
        assert self.snippet.stdin is not None
        self.snippet.stdin.write(json.dumps(call) + "\n")
        self.snippet.stdin.flush()
        return json.loads(self.snippet.line())

    def end(self) -> None:
        self.snippet.communicate()


@pytest.mark.parametrize("seed", [*first(2, range(6)), *some(zip(range(6, 12)))])
@pytest.mark.thorough
def test_a_guest_sees_what_home_has_done(home: Home, host: Host, seed: int) -> None:
    chance = random.Random(seed)
    directories = ["a", "b", "a/x", "b/x", "a/x/y"]
    names = [*directories, *(f"{d}/f{n}" for d in directories for n in range(2)), "f0", "s"]
    at_home, guest = Servant(home), Servant(host)
    try:
        for n in range(150):
            for m in range(chance.randrange(1, 4)):
                a, b = chance.choice(names), chance.choice(names)
                at_home.do(*chance.choice([
                    ("make", a, f"{n}.{m}"), ("replace", a, f"{n}.{m}"), ("remove", a), ("exchange", a, b), ("make", a, "same"),
                    ("point", a, b),
                ]))  # fmt: skip
            for d in directories:
                at_home.do("directory", d)
            for _ in range(4):
                path = chance.choice(names)
                ask = chance.choice([("read", path), ("size", path), ("listed", path), ("within", path, "f1"), ("link", path)])
                assert guest.do(*ask) == at_home.do(*ask), f"{ask}, round {n}"
    finally:
        at_home.end()
        guest.end()
