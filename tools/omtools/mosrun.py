"""``mosrun [options] CMD…``: start a command as a job that may move.

It registers its own pid and then *becomes* the command: there is no process in between, so the exit status, signals, the terminal and
``wait`` are the command's own.  It must start quickly; hence no argparse here.
"""

from __future__ import annotations

import errno
import os
import signal
import stat
import sys
from typing import Any, NamedTuple, NoReturn

from mig import timeouts
from mig.errors import BadInput, MigError, NoDaemon
from mig.escaping import shown
from mig.paths import in_cell

USAGE = """usage: mosrun [-b | -h | -N NODE | -j NODES] [-A MINUTES [--strict]
              [--keep N] [--guard NODE]] [-L] [-S] [-q] [--anywhere]
              [--children] CMD [ARG…]
"""
HELP = (
    USAGE
    + """
Start CMD as a job that may move between the nodes of the pool.  Its exit
status, input, output, terminal and signals are those of CMD started without
mosrun.

  -b          on the best node at once, before its first instruction
  -h          at home: the balancer never moves it
  -N NODE     on this node at once
  -j NODES    on the best of these nodes, given as n1,n2,…
  -L          locked: it stays where it starts; migrate still moves it
  -S          only its own processes use its named unix sockets: they move too
  -A MINUTES  survive node failures: take a checkpoint this often (30s, 1h),
              from which it is restarted
  -q          quiet: do not warn when no omdiscd answers, or options do nothing
  --anywhere  use only CPU features that all nodes have, so it can move to any
  --children  CMD stays at home, and the balancer spreads its descendants
  --strict    with -A: kill it if its output differs after a restart
  --keep N    with -A: keep the last N checkpoints (2), also if it fails
  --guard NODE  with -A: NODE takes the job over if this machine is lost
  --help, --version

exit status: that of CMD; 127 CMD not found, 126 not executable, and before CMD
  starts: 2 bad input, 3 it cannot be placed there, 6 not permitted, 130 Ctrl-C,
  7 no omdiscd answers on this machine (with -b, -N or -j; otherwise CMD runs
  here)
"""
)
SWITCHES = {"b": "best", "h": "home", "L": "locked", "S": "own_sockets", "q": "quiet"}
WORDS = {"--anywhere": "anywhere", "--children": "children", "--strict": "strict"}
VALUED = {"N": "NODE", "j": "NODES", "A": "MINUTES"}
GUARD, KEEP = "--guard", "--keep"
UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0}
SHORTEST, LONGEST = 5, 7 * 86400
"""Minimum and maximum checkpoint interval in seconds."""
WITHOUT_RINGS = (b"UV_USE_IO_URING", b"0")  # some versions of libuv (Julia) use rings in a way that cannot move
SEARCH_PATH = b"/usr/local/bin:/usr/bin:/bin"  # what execvp(3) takes when there is no PATH


class Options(NamedTuple):
    """The parsed command line. It is a NamedTuple because a dataclass would double this module's import time."""

    command: list[str]
    best: bool = False
    home: bool = False
    locked: bool = False
    own_sockets: bool = False
    quiet: bool = False
    anywhere: bool = False
    node: str = ""
    nodes: tuple[str, ...] = ()
    save_s: float = 0.0
    strict: bool = False
    guard: str = ""
    keep: int = 0
    replica: str = ""
    """For a job of a batch queue: the directory to which its undo log is replicated."""
    children: bool = False

    def flags(self) -> dict[str, Any]:
        """Return the options as the ``flags`` map of the ``job`` request."""
        f: dict[str, Any] = {"best": self.best, "home": self.home, "locked": self.locked, "quiet": self.quiet}
        if self.node:
            f["node"] = self.node
        if self.own_sockets:
            f["own_sockets"] = True
        if self.anywhere:
            f["anywhere"] = True
        if self.children:
            f["children"] = True
        if self.nodes:
            f["nodes"] = list(self.nodes)
        if self.save_s:
            f |= {"save_s": self.save_s, "strict": self.strict}
        if self.guard:
            f["guard"] = self.guard
        if self.keep:
            f["keep"] = self.keep
        if self.replica:
            f |= {"queued": True, "replica": self.replica}
        return f

    @property
    def program(self) -> str:
        """Return the key under which omdiscd tracks this program's run times. It is "" for a shell, which runs something different each
        time.
        """
        name = os.path.basename(self.command[0])[:15]
        return "" if name.endswith("sh") else " ".join([name, *(a[:15] for a in self.command[1:2])])

    @property
    def placed(self) -> bool:
        """Whether the user asked for a node, so that running here instead would be wrong."""
        return self.best or bool(self.node or self.nodes)


def main(argv: list[str] | None = None) -> int:
    """Run the ``mosrun`` command. On success it execs the user's command and does not return."""
    args = sys.argv[1:] if argv is None else argv
    if args[:1] == ["--help"]:
        sys.stdout.write(HELP)
        return 0
    if args[:1] == ["--version"]:
        from mig import __version__

        print(f"mosrun {__version__}")
        return 0
    try:
        return start(parse(args))
    except MigError as e:
        _say(*e.lines())
        return e.exit_code
    except KeyboardInterrupt:
        _say("interrupted; the command was not started")
        return 130


def _say(*lines: str) -> None:
    print("mosrun: " + "\n".join(map(shown, lines)), file=sys.stderr)


def start(o: Options) -> int:
    """Register this process as a job and execute its command. Return 126 or 127 if that fails. Raises :class:`MigError`."""
    environment = _environment()
    try:
        program = find(os.fsencode(o.command[0]), environment.get(b"PATH", SEARCH_PATH))
        for name, value in _register(o).items():
            _set(environment, name, value)
        if not o.home:
            environment.setdefault(*WITHOUT_RINGS)
        _become(program, o.command, environment)
    except OSError as e:
        _say(f"{o.command[0]}: {e.strerror}")
        return 127 if e.errno in (errno.ENOENT, errno.ENOTDIR) else 126


def parse(args: list[str]) -> Options:
    """Parse mosrun's arguments. Options end at the first non-option or at ``--``. Raises :class:`BadInput`."""
    given: dict[str, Any] = {}
    rest = list(args)
    while rest and rest[0].startswith("-") and rest[0] != "-":
        word = rest.pop(0)
        if word == "--":
            break
        if word in WORDS:
            given[WORDS[word]] = True
            continue
        if word.partition("=")[0] == GUARD:
            given["guard"] = word.partition("=")[2] or (rest.pop(0) if rest else "")
            if not given["guard"]:
                raise BadInput(f"{GUARD} needs the name of a node", hint=USAGE.strip())
            continue
        if word.partition("=")[0] == KEEP:
            given["keep"] = _count(word.partition("=")[2] or (rest.pop(0) if rest else ""))
            continue
        letters = word[1:]
        if letters.isdigit():
            given["node"] = letters  # openMosix's way to name a node
            continue
        while letters:
            letter, letters = letters[0], letters[1:]
            if letter in SWITCHES:
                given[SWITCHES[letter]] = True
            elif letter in VALUED:
                value = letters or (rest.pop(0) if rest else "")
                if not value:
                    raise BadInput(f"-{letter} needs a value", hint=USAGE.strip())
                given |= _valued(letter, value)
                break
            else:
                raise BadInput(f"unknown option -{letter}", hint=USAGE.strip())
    if not rest:
        raise BadInput("no command given", hint=USAGE.strip())
    o = Options(rest, **given)
    if o.best + o.home + bool(o.node) + bool(o.nodes) > 1:
        raise BadInput("only one of -b, -h, -N and -j can be given")
    if o.children and (o.placed or o.home or o.locked or o.save_s):
        raise BadInput("--children cannot be combined with -b, -h, -N, -j, -L or -A, which apply to the command with all its children")
    if (o.strict or o.keep) and not o.save_s:
        raise BadInput(f"{'--strict' if o.strict else KEEP} needs -A")
    if o.guard and not o.save_s:
        raise BadInput(f"{GUARD} needs -A", hint="as in mosrun -A 10 --guard n3 CMD")
    return o


def option_texts() -> dict[str, str]:
    """Return the first line of help for each single-letter option."""
    lines = [line for line in HELP.splitlines() if line.startswith("  -") and line[3] != "-"]
    return {line[2:4]: line[14:].strip() for line in lines}


def _valued(letter: str, value: str) -> dict[str, Any]:
    if letter == "A":
        return {"save_s": seconds(value)}
    if letter == "N":
        return {"node": value}
    nodes = tuple(n for n in value.split(",") if n)
    if not nodes:
        raise BadInput("-j needs the names of nodes, as in -j n1,n2")
    return {"nodes": nodes}


def _count(text: str) -> int:
    if not (text.isdecimal() and len(text) <= 3 and int(text)):
        raise BadInput(f"{KEEP} {text}: not a number from 1 to 999", hint=f"as in mosrun -A 10 {KEEP} 5 CMD")
    return int(text)


def seconds(text: str) -> float:
    """Parse a checkpoint interval such as ``5`` (minutes), ``30s``, ``5m`` or ``1h`` into seconds. Raises :class:`BadInput`."""
    number, unit = (text[:-1], text[-1]) if text[-1] in UNITS else (text, "m")
    try:
        value = float(number) * UNITS[unit]
    except ValueError:
        value = 0.0
    if not SHORTEST <= value <= LONGEST:
        raise BadInput(f"-A {text}: not a time between {SHORTEST} seconds and a week", hint="as in -A 5 (minutes), -A 30s or -A 1h")
    return value


def find(command: bytes, path: bytes) -> bytes:
    """Return the file that execvp(3) would run for ``command``. Raises ``FileNotFoundError`` (status 127) or ``PermissionError`` (126)."""
    candidates = [command] if b"/" in command else [os.path.join(d or b".", command) for d in path.split(b":")]
    seen = errno.ENOENT
    for file in candidates:
        try:
            if stat.S_ISDIR(os.stat(file).st_mode):
                seen = errno.EACCES if b"/" in command else seen
                continue
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as e:
            seen = e.errno or seen
            continue
        if os.access(file, os.X_OK):
            return file
        seen = errno.EACCES
    raise OSError(seen, os.strerror(seen))


def _environment() -> dict[bytes, bytes]:
    """Return the original environment from /proc, without the LC_CTYPE that Python adds in the C locale (PEP 538)."""
    with open("/proc/self/environ", "rb") as f:
        pairs = (entry.partition(b"=") for entry in f.read().split(b"\0") if entry)
        return {k: v for k, _, v in pairs if k}


def _set(environment: dict[bytes, bytes], name: str, value: str) -> None:
    """Add a variable that omdiscd wants the command to have."""
    from mig.cpu import masks

    mine = os.fsdecode(environment.get(name.encode(), b""))
    environment[name.encode()] = os.fsencode(masks.merged(mine, value) if name == masks.TUNABLES else value)


def _register(o: Options) -> dict[str, str]:
    """Register this process with omdiscd as a job, and return the variables to add to the command's environment."""
    from omtools.client import Client, Lost

    if in_cell():
        _place_nested(o)
        return {}
    try:
        with Client() as client:
            # with a placement omdiscd arms itself before it answers: the process then moves at its exec, before the first instruction
            answer = client.call("job", wait=timeouts.PLACED(), pid=os.getpid(), flags=o.flags(), program=o.program)
    except (NoDaemon, Lost) as e:
        error = e if isinstance(e, NoDaemon) else NoDaemon(f"the connection to omdiscd broke: {e}")
        if o.placed:
            raise error from e
        if not o.quiet:
            _say(f"{error.message}: {o.command[0]} runs here and will not move{', and is not saved' if o.save_s else ''}")
        return {}
    if o.save_s and not o.quiet:
        from omtools import checkpoint_warnings

        older = [f"an older version of omdiscd runs here: {KEEP} does nothing"] if o.keep and "uncovered" not in answer else []
        known = [f"  - {line}" for line in (*older, *answer.get("uncovered", ()), *checkpoint_warnings.inherited())]
        _say(f"{o.command[0]} is saved every {o.save_s:g} s, but not while it is connected to others (see mosctl events)", *known)
    if o.children and not o.quiet and "children" not in answer:
        _say(f"an older version of omdiscd runs here: {o.command[0]} starts as without --children")
    if o.anywhere and not o.quiet and "unknown" not in answer:
        _say(f"an older version of omdiscd runs here: {o.command[0]} starts as without --anywhere")
    elif unknown := answer.get("unknown") or () if not o.quiet else ():
        _say(f"{', '.join(unknown)} does not report its CPU features: {o.command[0]} may not be able to go there")
    return dict(answer.get("environment") or {})


def _place_nested(o: Options) -> None:
    """Handle mosrun inside a guest: split the command off if it has a placement. Raises :class:`BadInput` if specific nodes fail."""
    from omtools import mosrun_nested

    cmd = o.command[0]
    if o.node or o.nodes or ((o.best or o.home) and not o.save_s):
        try:
            mosrun_nested.place(o.flags())
        except MigError as e:
            if o.node or o.nodes:  # status 2, which scripts know from versions that could not split
                raise BadInput(f"{e.message}; {cmd} was not started", reasons=e.reasons, hint=e.hint) from e
            if not o.quiet:
                _say(f"{cmd} stays with the job that it is part of: {e.message}", *(f"  - {reason}" for reason in e.reasons))
        if not (o.anywhere or o.save_s):
            return
    if (o.best or o.home or o.locked or o.anywhere or o.children or o.save_s) and not o.quiet:
        unsaved = "; it is saved only if that job is" if o.save_s else ""
        _say(f"this is part of a job that was moved: of the options of {cmd}, only its placement counts{unsaved}")


def _become(program: bytes, command: list[str], environment: dict[bytes, bytes]) -> NoReturn:
    # Python ignores these two for itself; the command must start with what a shell gives it
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    words = [os.fsencode(w) for w in command]
    try:
        os.execve(program, words, environment)
    except OSError as e:
        if e.errno != errno.ENOEXEC:
            raise
        # a script without #!: a shell runs it, as execvp(3) and every shell do
        os.execve(b"/bin/sh", [b"/bin/sh", program, *words[1:]], environment)
