"""``surviving.py`` three times over, with its arguments: in the root, in a child, and in an orphan that outlives both.

The child and the orphan work in subdirectories of those names, and their PIDs are in DIRECTORY.child and DIRECTORY.orphan. The root prints
the child's output after its own, and is killed if the child is. The orphan prints to standard error.
"""

from __future__ import annotations

import os
import runpy
import signal
import subprocess
import sys
from pathlib import Path

SURVIVING = str(Path(__file__).with_name("surviving.py"))


def start(role: str, slowdown: float, stdout: int) -> subprocess.Popen[bytes]:
    directory, rounds, pause = sys.argv[1:4]
    os.mkdir(own := f"{directory}/{role}")
    Path(f"{own}.end").touch()
    command = [sys.executable, "-S", SURVIVING, own, rounds, str(float(pause) * slowdown)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=stdout, env=os.environ | {"UNLOCKED": ""})  # a lock prevents a split
    assert process.stdin is not None
    process.stdin.write("".join(f"line {n}\n" for n in range(100)).encode())
    process.stdin.close()
    Path(f"{directory}.{role}").write_text(str(process.pid))
    return process


def main() -> None:
    if not (parent := os.fork()):
        start("orphan", 1.4, sys.stderr.fileno())
        os._exit(0)
    assert os.waitpid(parent, 0)[1] == 0
    child = start("child", 1.0, subprocess.PIPE)
    runpy.run_path(SURVIVING, run_name="__main__")
    assert child.stdout is not None
    output = child.stdout.read()
    if child.wait() == -signal.SIGKILL:
        os.kill(os.getpid(), signal.SIGKILL)
    print(output.decode(), end="")
    sys.exit(child.returncode)


if __name__ == "__main__":
    main()
