"""No source file drops the count of a write: a full disk, a signal or a full socket gives a short count, and no error.

Use ``mig.kernel.fullio``, ``sendall`` or a buffered file.  A write that is all or nothing by nature (a packet, a FUSE reply, up to
PIPE_BUF into a pipe) is listed in :data:`ATOMIC`, or has ``# atomic: REASON`` on its line.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
WRITES = {"write", "pwrite", "writev", "pwritev", "sendfile", "copy_file_range", "splice"}
SENDS = {"send", "sendmsg"}
"""``sendto`` is for datagrams."""
NO_SOCKETS = {"self", "wire", "init", "contents", "replicate", "send", "_link", "keepers", "_keepers", "invalidator"}
"""Receivers whose ``send`` is ours, and sends everything."""
PACKET, FUSE, PIPE = "a packet", "the device takes a whole message or none", "less than PIPE_BUF into a pipe"
OURS = "no socket: a method of ours that sends or queues everything"
ATOMIC: dict[str, dict[str, str]] = {
    "daemon/omdiscd/gossip/discovery.py": {"self._socket(send.to[0])": PACKET},
    "daemon/omdiscd/guests/forkserver.py": {"sock": PACKET, "first[0]": PACKET},
    "daemon/omdiscd/requests/control.py": {"self._client.connection": OURS, "client.connection": OURS},
    "mig/agent/deputy_link.py": {"self._sock": PACKET},
    "mig/agent/resources/fileserver_link.py": {"token_w": PIPE},
    "mig/cell/namespaces/parent.py": {"sock": PACKET},
    "mig/cell/namespaces/start_times.py": {"self._device": FUSE},
    "mig/criu/session.py": {"self._sock": PACKET},
    "mig/deputy/convert_main.py": {"control": PACKET},
    "mig/deputy/helper.py": {"self._sock": PACKET},
    "mig/homefs/client/mount.py": {"device": FUSE},
    "mig/homefs/client/pump.py": {"fuse": FUSE, "sock": "one byte"},
    "mig/kernel/cgroup.py": {"fd": "a control file takes a whole value or none"},
    "mig/kernel/openers.py": {"self.fd": "fanotify takes a whole response or none"},
    "mig/network/sockets.py": {"link": PACKET},
    "mig/spawn.py": {"sock": PACKET},
    "mig/trust/relay_control.py": {"_running().control": PACKET, "_relay.control": PACKET},
    "tools/omtools/moslab/enter.py": {"self.conn": "one byte"},
    "tools/omtools/moslab/init.py": {"report_w": PIPE, "3": PIPE},
}
"""By file and the text of the descriptor or socket: why."""


def _unbuffered(tree: ast.AST) -> set[str]:
    """Names of files that are opened without a buffer: their ``write`` is write(2)."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.withitem) and node.optional_vars:
            target, value = node.optional_vars, node.context_expr
        elif isinstance(node, ast.Assign):
            target, value = node.targets[0], node.value
        else:
            continue
        for call in (c for c in ast.walk(value) if isinstance(c, ast.Call)):
            name = ast.unparse(call.func).rpartition(".")[2]
            buffering = [k.value for k in call.keywords if k.arg == "buffering"] + (call.args[2:3] if name in ("open", "fdopen") else [])
            if name == "FileIO" or (ast.unparse(call.func) != "os.open" and any(ast.unparse(b) == "0" for b in buffering)):
                names.add(ast.unparse(target))
    return names


def _dropped(tree: ast.AST) -> Iterator[tuple[ast.expr, list[ast.expr]]]:
    """Function and arguments of the calls whose result nobody gets."""
    for node in ast.walk(tree):
        value = node.value if isinstance(node, ast.Expr) else node.body if isinstance(node, ast.Lambda) else None
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "_":
            value = node.value
        call = value.value if isinstance(value, ast.Await) else value
        if not isinstance(call, ast.Call):
            continue
        if call is value:  # what is awaited is a coroutine of ours
            yield call.func, call.args
        for n, argument in enumerate(call.args):  # to_thread(os.write, ...), callback(os.write, ...)
            if ast.unparse(argument).startswith(("os.", "portable.")):
                yield argument, call.args[n + 1 :]


def unchecked(source: str) -> Iterator[tuple[int, str]]:
    """Line and descriptor of each write whose count is dropped, but for single bytes and marked lines."""
    tree, lines = ast.parse(source), source.split("\n")
    raw = _unbuffered(tree) if "open" in source or "FileIO" in source else set()
    for function, args in _dropped(tree):
        if not isinstance(function, ast.Attribute) or not args:
            continue
        owner, name = ast.unparse(function.value), function.attr
        if (owner in ("os", "portable") and name in WRITES) or (owner, name) == ("socket", "send_fds"):
            target, data = ast.unparse(args[0]), args[1:2]
        elif (name in SENDS and owner.rpartition(".")[2] not in NO_SOCKETS) or (name == "write" and owner in raw):
            target, data = owner, args[:1]
        else:
            continue
        parts = [p for d in data for p in (d.elts if isinstance(d, ast.List) else [d])]
        one_byte = len(parts) == 1 and isinstance(parts[0], ast.Constant) and isinstance(parts[0].value, bytes) and len(parts[0].value) == 1
        if not one_byte and "# atomic: " not in lines[function.lineno - 1]:
            yield function.lineno, target


@pytest.mark.parametrize("root", ["mig", "daemon", "tools"])
def test_no_count_is_dropped(root: str) -> None:
    found = []
    for file in sorted((ROOT / root).rglob("*.py")):
        name, source = str(file.relative_to(ROOT)), file.read_text()
        if any(word in source for word in ("write", "send", "copy_file_range", "splice")):
            found += [f"{name}:{line}: {target}" for line, target in unchecked(source) if target not in ATOMIC.get(name, ())]
    assert not found, "\n".join([__doc__, *found])


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("os.write(fd, data)", True),
        ("_ = os.pwrite(fd, data, 0)", True),
        ("os.copy_file_range(a, b, n)", True),
        ("self._sock.send(data)", True),
        ("socket.send_fds(s, [data], fds)", True),
        ("await asyncio.to_thread(os.write, fd, data)", True),
        ("later(lambda: os.write(fd, data))", True),
        ("with open(name, 'wb', 0) as f: f.write(data)", True),
        ("f = path.open('wb', buffering=0)\nf.write(data)", True),
        ("with open(name, 'wb') as f: f.write(data)", False),
        ("n = os.write(fd, data)", False),
        ("os.write(fd, b'x')", False),
        ("s.send(data)  # atomic: a datagram", False),
        ("await link.send(message)", False),
    ],
)
def test_what_counts_as_dropped(source: str, found: bool) -> None:
    assert bool(list(unchecked(source))) == found
