"""The processes and threads of the tree. The root reads the steps, and passes each to the process that is to take it."""

import _thread
import collections
import contextlib
import fcntl
import json
import os
import queue
import select
import signal
import sys
import time

from random_calls import descriptors, events, files, memory, processes, sockets, terminals
from random_calls.step import ACTIONS, OBSERVERS, RESERVED_FDS, Descriptor, NothingToDo, Step, action, pids, syscall
from random_calls.step import descriptors as table

FAMILIES = descriptors, events, files, memory, processes, sockets, terminals
MOST = 6
"""The number of processes that a run can start, with the root."""
SYS_PRCTL, PR_SET_CHILD_SUBREAPER = 157, 36

_orders, _replies, _alive = [], [], []
_thread_orders = _thread_id = None
_has_forked = _is_flat = False
_unread = collections.defaultdict(bytes)
_thread_replies = queue.SimpleQueue()


def _read_line(fd):
    while b"\n" not in _unread[fd]:  # after a restart several lines of input come at once
        if not (more := os.read(fd, 1 << 16)):
            return None
        _unread[fd] += more
    line, _, _unread[fd] = _unread[fd].partition(b"\n")
    return json.loads(line)


def _write_line(fd, value):
    line = json.dumps(value).encode() + b"\n"
    while line:
        line = line[os.write(fd, line) :]


@action("tree", 3)
def fork(step):
    global _has_forked
    if len(pids) < MOST and (os.getpid() == pids[0] or not _is_flat):
        index, _has_forked = len(pids), True
        pids[index] = os.fork()
        if not pids[index]:
            _work(index)
        step.lines.append(f"fork() = p{index}")


@action("tree")
def exit(step):
    """The root carries this out (:func:`_end`), because it has to wait for the exit."""


@action("all", 0)
def leave_orphans(step):
    """Let init adopt the orphans from now on. At home they would have left the tree."""
    step.call(lambda: syscall(SYS_PRCTL, PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0), name="no longer a subreaper")


@action("threads")
def end_thread(step):
    global _thread_orders
    if _thread_orders is not None and _thread.get_native_id() != _thread_id and not _has_forked:  # see limits.md, PR_SET_PDEATHSIG
        _thread_orders.put(None)
        _thread_orders = None
        while os.path.exists(f"/proc/self/task/{_thread_id}"):
            os.sched_yield()
        step.lines.append("its thread has exited")


@action("root", 0)
def flatten(step):
    """Let only the root fork, so that its children need no pipes of the others, and can move alone."""
    global _is_flat
    _is_flat = True


@action("root", 0)
def children(step):
    step.lines += [str(pids[index]) for index in _alive[1:]]


@action("root", 0)
def rest(step):
    time.sleep(0.003)


def _execute(wrapper):
    """Start the program again, by the command ``wrapper``. The root must have no children."""
    syscall(SYS_PRCTL, PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
    for fd in (fd for ends in (*_orders, _replies) for fd in ends):
        os.close(fd)
    for fd in table:
        os.set_inheritable(fd, True)
    kept = [files.TOP, [(int(fd), fd.kind, fd.origin, fd.serial) for fd in table.values()]]
    argv = [*wrapper, sys.executable, "-S", "-B", sys.argv[0], json.dumps(kept)]
    os.execvp(argv[0], argv)


def _inherit(top, fds):
    files.TOP = top
    for number, *about in fds:
        fd = table[number] = Descriptor(number)
        fd.kind, fd.origin, fd.serial = about


@action("all", 0)
def observe(step):
    for function in OBSERVERS:
        function(step)


def _take(name, number):
    step = Step(number)
    with contextlib.suppress(NothingToDo):
        ACTIONS[name][0](step)
    return step.lines


def _run_thread(orders):
    while order := orders.get():
        _thread_replies.put(_take(*order))


def _take_in(in_thread, name, number):
    global _thread_orders, _thread_id
    if not in_thread:
        return _take(name, number)
    if _thread_orders is None:
        _thread_orders = orders = queue.SimpleQueue()
        _thread.start_new_thread(lambda: (_thread_replies.put(_thread.get_native_id()), _run_thread(orders)), ())
        _thread_id = _thread_replies.get()
    _thread_orders.put((name, number))
    return [f"thread: {line}" for line in _thread_replies.get()]


def _work(index):
    global _thread_orders, _thread_replies
    _thread_orders, _thread_replies = None, queue.SimpleQueue()
    for fd in {fd for ends in (*_orders, _replies) for fd in ends} - {_orders[index][0], _replies[1]} if _is_flat else ():
        os.close(fd)
    try:
        while True:
            in_thread, name, number, known = _read_line(_orders[index][0])
            pids.update(enumerate(known))
            if name == "tree.exit":
                os._exit(number % 256)
            _write_line(_replies[1], [_take_in(in_thread, name, number), list(pids.values())])
    except BaseException as e:
        _write_line(_replies[1], [[f"failed: {e!r}"], list(pids.values())])
        os._exit(1)


def _parent(pid):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/stat", "rb") as f:
        return int(f.read().rpartition(b")")[2].split()[1])


def _end(index, number):
    pidfd = os.pidfd_open(pids[index])
    _write_line(_orders[index][1], [False, "tree.exit", number, []])
    select.select([pidfd], [], [])
    os.close(pidfd)
    _alive.remove(index)
    while any(_parent(pid) not in (None, *pids.values()) for n, pid in pids.items() if n not in _alive):  # init reaps them
        os.sched_yield()
    return [f"exit({number % 256})"]


def _dispatch(index, in_thread, name, number):
    before = len(pids)
    if not index:
        lines = _take_in(in_thread, name, number)
    elif name == "tree.exit":
        lines = _end(index, number)
    else:
        _write_line(_orders[index][1], [in_thread, name, number, list(pids.values())])
        lines, known = _read_line(_replies[0])
        pids.update(enumerate(known))
    _alive.extend(range(before, len(pids)))
    return [f"p{index} {line}" for line in lines]


def _report(in_thread, name, number):
    chosen = {"all": _alive, "root": [0]}.get(name.partition(".")[0]) or [max(_alive, key=lambda index: hash((number, index)))]
    return [line for index in chosen for line in _dispatch(index, in_thread, name, number)]


def _reserved_pipe():
    ends = os.pipe()
    high = [fcntl.fcntl(fd, fcntl.F_DUPFD, RESERVED_FDS) for fd in ends]
    for fd in ends:
        os.close(fd)
    return high


def main():
    if sys.argv[1:]:
        _inherit(*json.loads(sys.argv[1]))
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    syscall(SYS_PRCTL, PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    _orders.extend(_reserved_pipe() for _ in range(MOST))
    _replies.extend(_reserved_pipe())
    pids[0] = os.getpid()
    _alive.append(0)
    _write_line(1, [pids[0], {name: weight for name, (_, weight) in ACTIONS.items() if weight}])
    try:
        while (steps := _read_line(0)) is not None:
            if isinstance(steps, dict):
                _execute(steps["wrapper"])
            _write_line(1, [_report(*step) for step in steps])
    finally:
        for index in _alive[1:]:
            os.kill(pids[index], signal.SIGKILL)
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()
    os._exit(0)
