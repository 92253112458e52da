"""Statements for a servant: ``start`` forks a second servant, which the first drives through a pair of pipes."""

import json
import os
import signal
import sys

CHILDREN = {}


def start(before=""):
    """Fork a child that evaluates lines as a servant does, after the statements ``before``. Return its PID."""
    (take, to), (back, give) = os.pipe(), os.pipe()
    if pid := os.fork():
        os.close(take)
        os.close(give)
        CHILDREN[pid] = os.fdopen(to, "w", 1), os.fdopen(back)
        return pid
    try:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        for fd in (to, back, *(f.fileno() for pair in CHILDREN.values() for f in pair)):
            os.close(fd)
        names = vars(sys.modules["__main__"]) | sys._getframe(1).f_globals
        exec(before, names)
        for line in os.fdopen(take):
            os.write(give, json.dumps(eval(line, names)).encode() + b"\n")
    finally:
        os._exit(0)


def tell(pid, expression):
    """Have a child evaluate an expression, without waiting for its value."""
    print(expression, file=CHILDREN[pid][0])


def hear(pid):
    """Return a child's next value."""
    return json.loads(CHILDREN[pid][1].readline())


def ask(pid, expression):
    """Return the value of an expression in a child."""
    tell(pid, expression)
    return hear(pid)


def wait(pid, flags=0):
    """Return a child's next change of state, in words."""
    status = os.waitpid(pid, flags)[1]
    if os.WIFSTOPPED(status):
        return f"stopped by {signal.Signals(os.WSTOPSIG(status)).name}"
    return "continued" if os.WIFCONTINUED(status) else f"status {os.waitstatus_to_exitcode(status)}"
