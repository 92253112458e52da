"""A guard's replica has a bind-mounted directory under the path that the job uses, and never twice."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig import wire
from mig.checkpoints.disk import About, CheckpointDir
from mig.guard.files.store import Replica
from mig.kernel.ready import readable
from tests.support.kernel.homefs_host import Home, Host, home, host

__all__ = ["home", "host"]
pytestmark = pytest.mark.thorough

SETUP = """
    for name in ("a", "disk/proj", "far/far/away/b"): os.makedirs(name)
    open("disk/proj/f", "w").write("old"); os.chmod("disk/proj/f", 0o600)
    for what in ("-o ro disk/proj a", "disk/proj far/far/away/b"): assert not os.system(f"mount --bind --make-private {what}")
"""
AMONG_HOMES_MOUNTS = """
sys.path.insert(0, {source!r})
from tests.support.kernel.guard_trial import *
kept = {kept!r}; store = Replica(kept + "/guard")
try: say({call})
except MigError as e: say(e.message)
"""


@pytest.fixture
def kept(home: Home) -> Iterator[str]:
    home.run(SETUP)
    with tempfile.TemporaryDirectory(prefix="mig-guard-") as kept:
        CheckpointDir(Path(kept)).open(About(1, 1, "", "job", 0, 0))
        home.ask("note use", file=f"{kept}/used")
        yield kept


def at_home(home: Home, kept: str, call: str) -> str:
    return home.run(AMONG_HOMES_MOUNTS.format(source=str(Path(__file__).parents[3]), kept=kept, call=call))


def replicate(home: Home, kept: str) -> str:
    home.ask("mark", number=0, directory=f"{kept}/undo")
    outcome = at_home(home, kept, "copied(store, kept, 0, '/')")
    home.ask("forget marks", before=-1)
    return outcome


def take_over(home: Home, kept: str, code: str) -> tuple[str, list[str]]:
    """Run ``code`` at the guard, and return its output and what it has waited for.  The eighth wait fails."""
    (store := Replica(f"{kept}/guard")).lay_out(tree := Path(kept, "guard/tree"))
    guard = Home(here=home.here, asks=True, more=["--root", str(tree), "--partial"])
    try:
        job, waits = guard.host().start(code), list[str]()
        while job.poll() is None:
            if readable(guard.questions, seconds=0.02):
                waits.append((question := wire.recv(guard.questions))["path"])
                if store.lacking():
                    at_home(home, kept, "fetched(store, kept)")
                wire.send(guard.questions, id=question["id"], comes=len(waits) < 8)
        return job.communicate()[0].strip(), waits
    finally:
        guard.end()


def test_the_job_continues_under_the_path_that_it_uses(home: Home, host: Host, kept: str) -> None:
    host.run("open('disk/proj/f').read(); os.stat('a')")
    replicate(home, kept)
    assert take_over(home, kept, "open('disk/proj/f', 'a').write('er'); say(open('disk/proj/f').read())") == ("older", [])
    assert at_home(home, kept, "brought_home(store, Path(kept, 'guard/tree'), kept, '/')") == "[]"
    assert home.run("say(open('a/f').read())") == "older"


def test_a_job_that_uses_two_paths_is_not_replicated(home: Home, host: Host, kept: str) -> None:
    host.run("open('disk/proj/f').read(); open('a/f').read()")
    assert f"{home.here}/a and {home.here}/disk/proj" in replicate(home, kept)


def test_a_second_path_does_not_show_the_old_state(home: Home, host: Host, kept: str) -> None:
    home.run("assert not os.system('umount -l a')")
    host.run("open('disk/proj/f').read()")
    replicate(home, kept)
    home.run("assert not os.system('mount -t tmpfs none disk')")  # so that the fetch finds only the second path
    output, waits = take_over(home, kept, "os.rename('disk/proj/f', 'disk/proj/g'); say(os.listdir('far/far/away/b'))")
    assert output == "" and f"{home.here}/disk/proj" in waits[-1]


def test_homes_file_systems_stay_apart(home: Home, host: Host, kept: str) -> None:
    """mv(1) must copy the file, because home could not repeat a rename."""
    home.run("open('small/f', 'w').write('moved')")
    host.run("open('small/f').read()")
    replicate(home, kept)
    code = """
        import shutil; os.mkdir("small/d"); os.link("small/f", "small/d/f")
        say([fails(call, "small/d/f", "g") for call in (os.rename, os.link)]); shutil.move("small/f", "g")
    """
    assert take_over(home, kept, code) == ("['EXDEV', 'EXDEV']", [])
    assert at_home(home, kept, "brought_home(store, Path(kept, 'guard/tree'), kept, '/')") == "[]"
    assert home.run("say((open('g').read(), os.listdir('small')))") == "('moved', ['d'])"


def test_a_second_path_is_known_after_homes_devices_were_renumbered(home: Home, host: Host, kept: str) -> None:
    boot = "assert not os.system('mount -t tmpfs none disk; mkdir disk/proj; echo old > disk/proj/f')"
    home.run(f"assert not os.system('umount -l a far/far/away/b')\n{boot}")
    host.run("open('disk/proj/f').read()")
    replicate(home, kept)
    home.run(f"{boot}; assert not os.system('mount --bind disk/proj far/far/away/b')")
    output, waits = take_over(home, kept, "os.rename('disk/proj/f', 'disk/proj/g'); say(os.listdir('far/far/away/b'))")
    assert output == "" and f"{home.here}/disk/proj" in waits[-1]
