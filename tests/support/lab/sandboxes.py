"""Servants in the sandboxes that users meet, and what a process can learn about its own confinement."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.lab.helpers import GUESTS, Servant, servant

TOP = "/var/tmp/sandbox"
"""A directory of n1 for one test. Every sandbox but a mere user namespace shows its ``private`` as /tmp, and hides its ``secret``."""
_AS_USER = "setpriv --reuid=1000 --regid=1000 --clear-groups"
_PREPARE = f"""
mkdir -p {TOP}/private {TOP}/secret {TOP}/shown {TOP}/jail; echo x > {TOP}/secret/key; chown -R 1000:1000 {TOP}; chown 0 {TOP}/jail
"""
if GUESTS.is_relative_to("/tmp"):  # the sandboxes would hide the clone
    _COPY = f"{TOP}/private/{GUESTS.relative_to('/tmp')}"
    _PREPARE += f"mkdir -p {_COPY}; cp -r {GUESTS}/. {_COPY}"
_JAIL = f"""
cd {TOP}/jail; mkdir -p usr tmp .{GUESTS} .{TOP}/shown; ln -s usr/bin usr/lib usr/lib64 .; chown 1000 .{TOP}/shown
mount -o bind,ro /usr usr; mount --bind ../private tmp; mount -o bind,ro {GUESTS} .{GUESTS}; mount -o bind,ro ../shown .{TOP}/shown
"""
_MOUNTS = f"mount --bind {TOP}/private /tmp; mount -t tmpfs none {TOP}/secret; mount -o bind,ro {TOP}/shown {TOP}/shown"
_HIDE = f"{_MOUNTS}; mount -t tmpfs none {TOP}/private"
_CHROOT = f'exec chroot --userspec=1000:1000 {TOP}/jail "$@"'
SANDBOXES = {
    "chroot": _JAIL + _CHROOT,
    "chroot-proc-dev": f"{_JAIL} mkdir proc dev; mount -t proc proc proc; mount --rbind /dev dev; mount --make-rslave dev; {_CHROOT}",
    "private-tmp": f"""exec unshare --mount sh -ec '{_HIDE}; exec {_AS_USER} "$@"' - "$@" """,
    "userns": f'exec {_AS_USER} unshare --user "$@"',
    "mapped-root": f'exec {_AS_USER} unshare --map-root-user "$@"',
    "mapped-root-mounts": f"""exec {_AS_USER} unshare --map-root-user --mount sh -ec '{_HIDE}; exec "$@"' - "$@" """,
    "bwrap": f"exec {_AS_USER} bwrap --die-with-parent --ro-bind / / --dev /dev --proc /proc --bind {TOP}/private /tmp "
    f'--tmpfs {TOP}/private --tmpfs {TOP}/secret "$@"',
    "bare-bwrap": f"exec {_AS_USER} bwrap --die-with-parent --ro-bind /usr /usr --symlink usr/lib /lib --symlink usr/lib64 /lib64 "
    f'--ro-bind {GUESTS} {GUESTS} --ro-bind {TOP}/shown {TOP}/shown --bind {TOP}/private /tmp "$@"',
}
"""The shell commands by which root starts ``"$@"`` as user 1000 in each sandbox."""

PROBE = f"""
libc = ctypes.CDLL(None, use_errno=True)
def attempt(action):
    try:
        return action()
    except OSError as e:
        return e.strerror
def text(path):
    with open(path) as f:
        return f.read()
def in_child(action):
    if not (pid := os.fork()):
        os._exit(action())
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
def climbs_out():
    attempt(lambda: os.chroot("/usr"))
    os.chdir("../" * 20)
    return os.path.exists("{TOP[1:]}/secret/key")
def confinement():
    kept = ("Uid", "Gid", "Groups", "Cap", "NoNewPrivs", "Seccomp")
    return dict(
        ids=(os.getresuid(), os.getresgid(), os.getgroups(), os.stat("/usr").st_uid),
        status=attempt(lambda: [line for line in text("/proc/self/status").splitlines() if line.startswith(kept)]),
        maps=[attempt(lambda: text("/proc/self/" + name).split()[::2]) for name in ("uid_map", "gid_map", "setgroups")],
        sees_itself=attempt(lambda: os.readlink("/proc/self") == str(os.getpid())),
        root=sorted(os.listdir("/")), cwd=os.getcwd(), program=attempt(lambda: os.readlink("/proc/self/exe")),
        null=attempt(lambda: text("/dev/null")), secret=attempt(lambda: text("{TOP}/secret/key")),
        writes=attempt(lambda: open("{TOP}/shown/new", "w").close()), toolbox=attempt(lambda: os.listdir("/.cell") or 0) == 0,
        climbs_out=in_child(climbs_out), threads=[t.native_id for t in threading.enumerate() if t.is_alive()],
        nests=in_child(lambda: libc.unshare(0x10000000) and ctypes.get_errno()),
    )
"""
"""Statements for a servant that define ``confinement()``, which no move may change."""


@contextmanager
def prepared(lab: Any) -> Iterator[None]:
    """Provide :data:`TOP` on n1, and remove it with its mounts afterwards."""
    lab.run("n1", ["sh", "-ec", _PREPARE], 0, check=True)
    try:
        yield
    finally:
        unmount = f"findmnt -rno TARGET | grep ^{TOP}/ | sort -r | xargs -r -n1 umount -l"
        lab.run("n1", ["sh", "-c", f"{unmount} && rm -r --one-file-system {TOP}"], 0, check=True)


def command(name: str, *, redirect: str = "") -> list[str]:
    """Return the command line that starts its further arguments in the sandbox ``name``, after the shell's ``redirect``."""
    return ["sh", "-ec", f"{f'exec {redirect}' if redirect else ''}\n{SANDBOXES[name]}", "-"]


@contextmanager
def sandboxed(lab: Any, name: str, *, redirect: str = "") -> Iterator[Servant]:
    """Provide a servant of user 1000 in the sandbox ``name``."""
    with prepared(lab), servant(lab, 0, wrapper=command(name, redirect=redirect)) as s:
        s.pid = s.ask("os.getpid()")  # bubblewrap's child
        s.do(PROBE)
        yield s
