"""Shell sessions on NFS, each with its output at home.  :func:`main` runs them as a guest, inside user-mode Linux."""

import json
import os
import subprocess
from pathlib import Path

from tests.support.kernel import nfs
from tests.support.kernel.relayed_host import RelayedHome

JOB, HOME, OTHER = "job", "home", "another client"
_GONE = "for i in $(seq 50); do ls -A | grep -q ^.nfs || break; sleep 0.1; done"  # a job's output passes no barrier here
_REUSE = "n=$(stat -c %i {0}); rm -r {0}; for i in $(seq 20); do {1} {0}$i; [ $(stat -c %i {0}$i) != $n ] || break; done; mv {0}$i {0}; "
_EXPIRE = "sleep 2.5"  # NFS's attribute timeout, and the host's
_RMDIR = """perl {} -e 'for (1..2) {{ mkdir "d"; {}; unlink "d/a" or die $!; print <d/.nfs*>; rmdir "d" or die $! }}'"""
_KEEPER = """
from mig.cell.resources import callers as keeper
from mig.homefs.special.home_only import HomeOnlyLayer
from mig.kernel import process_scan, procfs
def guests():
    return [pid for pid, name in process_scan.IdleCache(procfs.comm).scan() if name in ("sh", "perl")]
def with_keeper(self, operations, ask, on_own_pipe, init=HomeOnlyLayer.__init__):
    init(self, operations, lambda what, tid, ino, then: then(keeper._has_closed_pipe(guests(), ino)), on_own_pipe)
HomeOnlyLayer.__init__ = with_keeper
import stat
from mig.homefs.node_index import NodeIndex
def with_late_forget(self, node, remove=NodeIndex._remove):
    if not (node.socket or stat.S_ISFIFO(node.passable[0])):
        remove(self, node)
NodeIndex._remove = with_late_forget
"""
REMOVALS = {
    "rm -r": ([(JOB, """perl -e 'for (1..40) { mkdir "d"; open F, ">d/a"; close F; unlink "d/a"; rmdir "d" or die $! }'""")], ""),
    "listing after unlink": (
        [(HOME, "touch $(seq 20)"), (JOB, "perl -le 'for (1..20) { open F, $_; close F; unlink; print for <.nfs*> }'; ls -a")], ". ..",
    ),
    "one of two links": ([(JOB, "mkdir d; echo 1 > d/a; ln d/a b; ln -s a d/l; cat d/l; rm d/*; rmdir d; cat b")], "1 1"),
    "named pipes": ([(JOB, _RMDIR.format("-MPOSIX", 'mkfifo "d/a", 0600'))], ""),
    "sockets": ([(JOB, _RMDIR.format("-MSocket", 'socket S, AF_UNIX, SOCK_STREAM, 0; bind S, pack_sockaddr_un "d/a"; close S'))], ""),
    "home's pipe": ([(HOME, "mkdir d; mkfifo d/p d/q"), (JOB, "stat -c %F d/*; rm d/p"), (HOME, "rm d/q; rmdir d")], "fifo fifo"),
    "open and unlinked pipe": ([(JOB, "mkfifo p; exec 3<>p; rm p; stat --cached=never -c %F - <&3")], "fifo"),
    "open and unlinked": ([(JOB, "echo 1 > a; exec 3<a; rm a; cat <&3")], "1"),
    "home removes": ([(HOME, "echo 1 > a; ln -s a l"), (JOB, "stat -c %s a l; touch b"), (HOME, f"rm a b l; {_GONE}; ls -a")], "2 1 . .."),
    "home replaces": ([(HOME, "echo 1 > a"), (JOB, "cat a"), (HOME, f"echo 2 > b; mv b a; {_GONE}; ls -A"), (JOB, "cat a")], "1 a 2"),
}  # fmt: skip
OTHERS = {
    "reused inode numbers": (
        [
            (OTHER, "ln -s old l; mkdir d"), (JOB, "readlink l; ls d"),
            (OTHER, _REUSE.format("l", "ln -s new") + _REUSE.format("d", "mkdir") + _EXPIRE), (JOB, "readlink l; touch d/a; ls d"),
        ],
        "old new a",
    ),
    "nested export": ([(JOB, """perl -le '@all = <../*>; opendir D, "../nested" or die $!; print grep /f/, readdir D'""")], "f"),
    "close writes back": ([(JOB, f"exec 3>a; echo 1 >&3; cat {nfs.EXPORTED}/$CASE/a")], "1"),
    "full disk": (
        [(OTHER, "fallocate -l 1G fill 2>&-"), (JOB, "dd if=/dev/zero of=a bs=99k count=1 status=none; echo $?"), (OTHER, "rm fill")],
        "dd: closing output file 'a': No space left on device 1",
    ),
}  # fmt: skip
_PICTURE = "find . -printf '%p %y %m %l\\n' | sort; cat a d/*"
_CHANGE = "echo 3 >> a; rm -r d; mkdir e; echo 4 > e/c; mv e/c a; exec 3>t; rm t; echo 5 >&3"


def _run(steps, name, job_root):
    """Return the output of ``steps`` in a directory that only its user may search, so that root is squashed."""
    tops, said = {JOB: f"{job_root}{nfs.MOUNTED}", HOME: nfs.MOUNTED, OTHER: nfs.EXPORTED}, []
    user = {"user": 1000, "group": 1000, "extra_groups": [], "env": {**os.environ, "CASE": name}}
    subprocess.run(["mkdir", "-p", "-m700", name], check=True, **user)
    for place, script in steps:
        argv = ["env", "-C", name, "sh", "-c", f"exec 2>&1; {script}"]
        said += subprocess.run(argv, cwd=tops[place], capture_output=True, text=True, **user).stdout.split()
    return " ".join(said)


def main():
    """Print the output of each case as a line of JSON."""
    nfs.start()
    home = RelayedHome(Path("/run"), _KEEPER, writes_behind=True)
    host = home.host()
    root, found = f"/proc/{host.pid}/root{host.root}", {}
    for case, (steps, _) in REMOVALS.items():
        found[case] = _run(steps, str(len(found)), root)

    found["before"] = _run([(HOME, f"mkdir d; echo 1 > a; echo 2 > d/b; ln -s b d/l; {_PICTURE}")], "undone", root)
    os.mkdir("/run/undo")
    assert home.ask("mark", number=1, directory="/run/undo") == {"op": "marked"}
    found["errors"] = _run([(JOB, _CHANGE), (HOME, _GONE)], "undone", root)
    found["conflicts"] = home.ask("undo", to=1)["conflicts"]
    found["after"] = _run([(HOME, f"{_GONE}; {_PICTURE}")], "undone", root)

    host = home.host()
    root = f"/proc/{host.pid}/root{host.root}"
    for case, (steps, _) in (REMOVALS | OTHERS).items():
        found[f"{case}, logged" if case in found else case] = _run(steps, str(len(found)), root)
    print(json.dumps(found))
    home.end()
