"""A guest runs home's program, and the network carries it only if its host has another."""

import pytest

pytestmark = pytest.mark.thorough

SIZE = 16 << 20
SOURCE = f"""
#include <stdio.h>
static const volatile char table[{SIZE}] = {{[{SIZE} / 2] = VALUE}};
int main(void) {{
    int sum = 0;
    for (long i = 0; i < {SIZE}; i += 4096) sum += table[i * 1237 % {SIZE}];
    printf("%d", sum);
}}
"""


def received(lab):
    return int(lab.run("n2", "awk '/eth0/ {print $2}' /proc/net/dev", check=True).stdout)


@pytest.mark.parametrize(("top", "options"), [("/usr/bin", ""), ("/opt", "-q -A 60")])
def test_only_a_program_that_differs_is_transferred(lab, top, options):
    traffic = {}
    for hosts_value in (7, 8):
        path = f"{top}/local-copy-{hosts_value}"
        for node, value in (("n1", 7), ("n2", hosts_value)):
            lab.run(node, f"cc -xc -DVALUE={value} -o {path} - && touch -d @1 {path}", 0, input=SOURCE, check=True)
        before = received(lab)
        job = lab.run("n1", f"mosrun {options} -N n2 sh -c 'test -d /.cell && {path}'", 1000, check=True)
        traffic[hosts_value] = received(lab) - before
        for node in ("n1", "n2"):
            lab.run(node, ["rm", path], 0, check=True)
        assert (job.stdout, job.stderr) == ("7", "")
    assert traffic[7] < SIZE / 3 < traffic[8]
