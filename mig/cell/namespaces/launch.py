"""The host's side of a start by exec: validates home's description of the program, and encodes it for ``mig-cell`` (``launch.c``).

``mig-cell`` works as root. So the credentials come from the admitted facts, and the description may not add a privilege. No I/O.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator

from mig.cell.namespaces.spec import CellSpec
from mig.criu.file_offsets import Mark
from mig.criu.validate import foreign
from mig.homefs.ioctls import TO_BE_BOUND, only_appends
from mig.inspect import rights
from mig.messages.start import OpenFile, Start
from mig.model import ProcessFacts

_GIVEN, _COPY, _PATH = range(3)
_FLAGS = os.O_ACCMODE | os.O_APPEND | os.O_NONBLOCK | os.O_SYNC | os.O_DIRECT | os.O_NOATIME
_MAX_FD = 1 << 20


def objections(start: Start, facts: ProcessFacts) -> list[str]:
    """Return every reason why the program must not be started as described."""
    found = []
    if facts.groups is None or not facts.uid or facts.sandbox is not None or not {*facts.groups} <= {*facts.gids}:
        found.append("other credentials than those of an ordinary user")
    if (start.inheritable | start.ambient) & ~rights.HARMLESS:
        found.append(rights.names(start.inheritable | start.ambient))
    if start.nice < 0 or start.oom_score_adj < 0 or start.policy & ~os.SCHED_RESET_ON_FORK not in rights.ORDINARY:
        found.append("a priority that only root can give")
    pipes = {e.id for e in facts.externals if e.kind == "pipe"}
    for index, f in enumerate(start.files):
        if not 0 <= f.fd < _MAX_FD or not (f.path or f.external in pipes or 0 <= f.copy_of < index):
            found.append(f"descriptor {f.fd}: no such file")
    paths = [(start.cwd, 0), *((f.path, f.flags) for f in start.files if f.path)]
    found += [f"{path}: {why}" for path, flags in paths if (why := foreign(path, flags, set()))]
    if any(b"\0" in word for word in (start.program, *start.argv, *start.environment)):
        found.append("a zero byte in its arguments")
    return found


def marks(start: Start, pid: int) -> dict[int, Mark]:
    """Return the files that share their offset with processes at home, by index in the facts."""
    return {f.shared: Mark(pid, f.fd, f.path, f.flags & _FLAGS, f.position, False, False) for f in start.files if f.shared >= 0}


def encode(start: Start, spec: CellSpec, groups: Collection[int], *, is_sibling: bool) -> bytes:
    """Return the description in the order in which ``launch.c`` reads it.

    ``groups`` are the supplementary groups on this node. ``is_sibling``: the process that creates the guest is not to be its parent.
    """
    facts, ends = spec.facts, {g.external.id: g.fd for g in spec.ends}
    words: list[int | bytes] = [
        *_counted(ends.values()), is_sibling, facts.pid, facts.sid, facts.pgid, start.program, *_counted(start.argv),
        *_counted(start.environment), len(start.files), max((f.fd + 1 for f in start.files), default=0),
        *(word for f in start.files for word in _descriptor(f, ends)),
        os.fsencode(start.cwd), start.umask, start.policy, start.nice, start.oom_score_adj, start.login_uid,
        len(start.limits), *(value for soft, hard in start.limits for value in (soft, hard)),
        facts.uid, facts.gid, start.bounding, start.inheritable, start.ambient, *_counted(groups), start.ignored, start.blocked,
    ]  # fmt: skip
    return b"".join((word if isinstance(word, bytes) else b"%d" % word) + b"\0" for word in words)


def _counted(items: Iterable[int | bytes]) -> list[int | bytes]:
    found = list(items)
    return [len(found), *found]


def _descriptor(f: OpenFile, ends: dict[int, int]) -> Iterator[int | bytes]:
    flags = f.flags & _FLAGS | (TO_BE_BOUND if f.shared >= 0 and not only_appends(f.flags) else 0)
    source = (_PATH, os.fsencode(f.path)) if f.path else (_GIVEN, ends[f.external]) if f.external in ends else (_COPY, f.copy_of)
    yield from (f.fd, *source, flags, f.position)
