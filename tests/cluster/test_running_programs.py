"""A program that a guest executes cannot be overwritten at home, or else the guest's result is marked as unreliable."""

from __future__ import annotations

from typing import Any

import pytest

SETUP = r"""
cd "$(mktemp -d -p /var/tmp)"; trap 'rm -r "$PWD"' EXIT; export LC_ALL=C
cat > p.c <<'E'
#include <stdio.h>
#include <unistd.h>
int main(void) { puts(V); fflush(stdout); fclose(fopen("runs", "w")); while (access("go", F_OK)) usleep(20000); puts(V); }
E
gcc -DV='"old"' p.c -o prog; gcc -DV='"new"' p.c -o new
await() { until test -e $1; do sleep 0.05; done; }
"""
STARTS = {
    "moved": "./prog & await runs; migrate $! n2 >&2 && migrate $! n3 >&2 || echo not moved",
    "child": "mosrun -N n2 sh -c './prog; test -d /.cell' & await runs",
}


@pytest.mark.parametrize("start", [pytest.param("moved", marks=pytest.mark.thorough), "child"])
def test_it_cannot_be_opened_for_writing(lab: Any, start: str) -> None:
    said = lab.run("n1", f"{SETUP}{STARTS[start]}; cp new prog; cp prog copy; touch go; wait $! && cp new prog && ./prog", 1000)
    assert (said.returncode, said.stdout.split()) == (0, ["old", "old", "new", "new"]), said.stderr
    assert said.stderr.count("cp: ") == 1 and ("Text file busy" in said.stderr or "not permitted" in said.stderr)


@pytest.mark.thorough
def test_one_that_has_exited_can(lab: Any) -> None:
    guest = "exec 3< prog; test -d /.cell && ./prog; touch ran; until test -e replaced; do sleep 0.05; done; ./prog"
    at_home = "await ran; dd if=new of=prog oflag=nonblock status=none; touch replaced; wait $!"
    said = lab.run("n1", f"{SETUP}touch go; mosrun -N n2 sh -c '{guest}' & {at_home}", 1000)
    assert (said.returncode, said.stdout.split(), said.stderr) == (0, ["old", "old", "new", "new"], "")


@pytest.mark.thorough
@pytest.mark.parametrize("then", [":", "touch -r old prog.so"], ids=["new mtime", "same mtime"])
def test_a_write_that_cannot_be_denied_is_reported(lab: Any, then: str) -> None:
    """A file of root's with the name of a library has no permission events, like those in /usr/bin.

    Home's kernel denies the write until the original's memory is released, which may be after the guest has begun to run. The second
    open drops the pages that the host has read between the first one and its write.
    """
    overwrite = f"while dd if=new of=prog.so conv=notrunc 2>&1 | grep -q 'Text file busy'; do sleep 0.05; done; {then}; : >> prog.so"
    if then != ":":  # the guest must not read while the mtime differs
        overwrite = f"kill -STOP $!; until mosps | grep -q stopped; do sleep 0.1; done; {overwrite}; kill -CONT $!"
    start = "touch -r prog old; mv prog prog.so; chmod 777 .; setpriv --reuid 1000 --regid 1000 --clear-groups mosrun -N n2 ./prog.so"
    said = lab.run("n1", f"{SETUP}{start} & await runs; {overwrite}; touch go; wait $!", 0)
    assert (said.returncode, said.stdout) == (74, "old\nnew\n") and said.stderr.count("prog.so was overwritten while it ran") == 1


@pytest.mark.thorough
def test_one_that_home_is_writing_cannot_be_started(lab: Any) -> None:
    guest = "test -d /.cell && ./prog; echo $?; touch tried; until test -e closed; do sleep 0.05; done; ./prog"
    script = f"touch go; exec 3>> prog; mosrun -N n2 sh -c '{guest}' 3>&- & await tried; exec 3>&-; touch closed; wait $!"
    said = lab.run("n1", SETUP + script, 1000)
    assert (said.returncode, said.stdout.split()) == (0, ["126", "old", "old"]) and "Text file busy" in said.stderr


@pytest.mark.thorough
def test_one_that_a_guest_has_just_written_can(lab: Any) -> None:
    """Home learns of a guest's last close only after that call has returned."""
    write = "for i in 1 2 3 4 5; do cp /bin/true t$i; ./t$i && cp /bin/true u$i && echo u$i; done"
    script = f"mosrun -N n2 sh -c '{write}' | mosrun -N n3 sh -c 'while read name; do ./$name && echo ran; done'"
    said = lab.run("n1", f"""cd "$(mktemp -d -p /var/tmp)"; trap 'rm -r "$PWD"' EXIT; {script}""", 1000)
    assert (said.returncode, said.stdout, said.stderr) == (0, "ran\n" * 5, "")
