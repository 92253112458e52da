"""``python3 -S tests/guests/objects [--late] SUBJECT.NAME …``: set the objects up, then check them for each line on the input.

Several have a process each, below one that asks them and answers for all. With ``--late`` they are set up after the first line.
"""

import importlib
import os
import select
import signal
import sys

sys.path[0] = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


PATIENCE = 150
"""Seconds for one answer on a machine that is very busy."""


def serve(name: str) -> None:
    """One object, until the end of the input."""
    subject, _, function = name.partition(".")
    stops = getattr(importlib.import_module(f"objects.{subject}"), function)()
    next(stops)
    os.write(1, b"ready\n")
    while told := os.read(0, 100):
        try:
            stops.send(told.decode().strip())
            answer = "right"
        except StopIteration:
            answer = "wrong: the program is over"
        except Exception as e:
            import traceback  # large: most have no use for it

            place = traceback.extract_tb(e.__traceback__)[1]
            answer = f"wrong: {place.line}: {type(e).__name__}: {e}".replace("\n", " ")
        os.write(1, answer.encode(errors="replace") + b"\n")
    end()


def end() -> None:
    """With all that it has started."""
    below = [os.getpid()]
    for pid in below:  # grows while we walk it
        try:
            for thread in os.listdir(f"/proc/{pid}/task"):
                with open(f"/proc/{pid}/task/{thread}/children") as f:
                    below += map(int, f.read().split())
        except (FileNotFoundError, ProcessLookupError):
            continue  # it has just exited
    for pid in below[1:]:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            continue  # its parent's death has ended it, or let init reap it
    os._exit(0)


class Member:
    """A process with one object."""

    def __init__(self, name: str) -> None:
        self.name = name
        theirs, self.to = os.pipe()
        self.said, ours = os.pipe()
        self.pid = os.fork()
        if not self.pid:
            os.dup2(theirs, 0), os.dup2(ours, 1)
            os.closerange(3, 1000)
            try:
                serve(name)
            except BaseException:
                sys.excepthook(*sys.exc_info())
            finally:
                os._exit(1)
        os.close(theirs), os.close(ours)

    def answer(self) -> str:
        """The next line."""
        line = b""
        while not line.endswith(b"\n"):
            if not select.select([self.said], [], [], PATIENCE)[0]:
                return f"wrong: no answer in {PATIENCE} s"
            if not (more := os.read(self.said, 4096)):
                return "wrong: it has ended"
            line += more
        return line.decode(errors="replace").strip()


def serve_all(names: list[str]) -> None:
    """Several objects: "ready", and "right" or what is wrong of any."""
    importlib.import_module("objects.common")  # once for all; the rest each for itself: all that is in its memory moves
    members = [Member(n) for n in names]
    answers = [m.answer() for m in members]
    while True:
        wrong = [f"{m.name}: {a}" for m, a in zip(members, answers, strict=True) if a not in ("right", "ready")]
        os.write(1, ("; ".join(wrong) or answers[0]).encode(errors="replace") + b"\n")
        if not (told := os.read(0, 100)):
            end()
        for m in members:
            os.write(m.to, told)
        answers = [m.answer() for m in members]


if __name__ == "__main__":
    if sys.argv[1] == "--late":
        del sys.argv[1]
        os.write(1, b"waiting\n")
        os.read(0, 100)
    serve(sys.argv[1]) if len(sys.argv) == 2 else serve_all(sys.argv[1:])
