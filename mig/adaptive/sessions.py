"""Parses login sessions from mospam's records, utmp and logind, and merges them so that each session counts once. No I/O.

No source is complete. mospam's records are immediate, but exist only where its PAM line is installed; utmp has only sessions with a
terminal; logind needs systemd. A session counts if any source lists it and its process is alive. So a lost notification, a crashed login
program or a stopped omdiscd needs no special handling.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from dataclasses import replace

from mig.records import record

_UTMP = struct.Struct("<hxxi32s4s32s256shhiii16s20x")
"""``struct utmp`` of glibc on x86-64: type, pid, line, id, user, host, exit, session, seconds, microseconds, address.  384 bytes."""
_USER_PROCESS = 7
_PEOPLE = "user"
"""Prefix of the session classes of people (``user-early``, …); not ``greeter``, ``lock-screen``, ``background``, ``manager``."""
_GREETERS = frozenset({"gdm-launch-environment", "gdm-welcome", "lightdm-greeter", "sddm-greeter", "plasmalogin-greeter", "greetd-greeter"})
"""PAM services of login screens, for a display manager that sets no class."""
_TEXT = 200


@record(frozen=True)
class Session:
    """One login session, represented by process ``pid``.

    ``start`` is that process's start time in clock ticks (0 if unknown); ``since`` is the login time in seconds since boot.
    """

    pid: int
    user: str
    service: str = ""
    tty: str = ""  # pts/3, tty2, :0; "" for none
    host: str = ""
    start: int = 0
    since: float = 0.0
    source: str = "pam"  # pam | utmp | logind
    ident: str = ""  # logind's id
    seat: str = ""
    kind: str = ""  # XDG_SESSION_CLASS, where the login program has set it

    @property
    def person(self) -> bool:
        """Return whether the session may belong to a person, that is, it is neither a login screen nor declared as background."""
        return self.service not in _GREETERS and (self.kind or _PEOPLE).startswith(_PEOPLE)

    @property
    def console(self) -> bool:
        """Return whether the user sits at this machine, on a virtual console or a local display."""
        if self.host not in ("", "localhost") and not self.host.startswith(":"):
            return False
        tty = self.tty.removeprefix("/dev/")
        return bool(self.seat) or tty.startswith(":") or tty == "console" or (tty.startswith("tty") and tty[3:].isdigit())

    def words(self) -> str:
        """Describe the session for local display: user, service, terminal and remote host."""
        how = ", ".join(x for x in (self.service, self.tty if self.tty != self.service else "", self.host and f"from {self.host}") if x)
        return f"{self.user} ({how})" if how else self.user

    def public(self) -> str:
        """Describe the session for other nodes, without naming the user."""
        return f"somebody is logged in{f' by {self.service}' if self.service else ''}"


def note(pid: int, text: str) -> Session:
    """Parse the record that ``mospam`` wrote for session process ``pid``. Raises ``ValueError`` if it is malformed."""
    f = dict(line.partition("=")[::2] for line in text.splitlines() if line)
    if not {"start", "since", "service", "user"} <= f.keys() or any(len(v) > _TEXT for v in f.values()) or not f["user"]:
        raise ValueError("not a note of mospam")
    tty = f.get("tty", "").removeprefix("/dev/")
    return Session(pid, f["user"], f["service"], tty, f.get("host", ""), int(f["start"]), float(f["since"]), kind=f.get("class", ""))


def utmp(data: bytes, *, boot: float = 0.0) -> list[Session]:
    """Parse the user sessions in a utmp file, ignoring a truncated last record. ``boot`` is the wall time of the boot."""
    out = []
    for at in range(0, len(data) - _UTMP.size + 1, _UTMP.size):
        kind, pid, line, _, user, host, _, _, _, seconds, _, _ = _UTMP.unpack_from(data, at)
        if kind == _USER_PROCESS and pid > 0 and user.strip(b"\0"):
            tty, since = _text(line), max(0.0, seconds - boot) if boot else 0.0
            service = "cockpit" if tty == "web console" else ""  # utmp has no field for the service, but only Cockpit uses this line
            out.append(Session(pid, _text(user), service, tty, _text(host), since=since, source="utmp"))
    return out


def _text(b: bytes) -> str:
    return "".join(c if c.isprintable() else "?" for c in b.partition(b"\0")[0].decode(errors="replace"))


def logind(ident: str, text: str) -> Session | None:
    """Parse a file of /run/systemd/sessions as libsystemd does. Return None for a session without a person (greeter, closing)."""
    f = dict(line.partition("=")[::2] for line in text.splitlines() if "=" in line and not line.startswith("#"))
    leader = f.get("LEADER", "")
    if not f.get("CLASS", _PEOPLE).startswith(_PEOPLE) or f.get("STATE") == "closing" or not leader.isdigit() or not f.get("USER"):
        return None
    since = int(f["MONOTONIC"]) / 1e6 if f.get("MONOTONIC", "").isdigit() else 0.0
    host = f.get("REMOTE_HOST", "") or ("?" if f.get("REMOTE") == "1" else "")
    return Session(
        int(leader), f["USER"], f.get("SERVICE", ""), f.get("TTY", "") or f.get("DISPLAY", ""), host, since=since, source="logind",
        ident=ident, seat=f.get("SEAT", "") if f.get("REMOTE") != "1" else "",
    )  # fmt: skip


def merge(sources: Iterable[Iterable[Session]], ancestors: dict[int, list[int]]) -> list[Session]:
    """Merge duplicate sessions: those of one user with the same process, a process and its descendant, or the same terminal.

    Earlier sources win, and are completed with the terminal, seat and logind id from later ones. ``ancestors`` has the ancestors of each
    session's PID.
    """
    out: list[Session] = []
    for source in sources:
        known = len(out)
        for s in source:
            i = next((i for i, o in enumerate(out[:known]) if _same(o, s, ancestors)), None)
            if i is None:
                out.append(s)
            else:
                o = out[i]
                real = s.tty if "/" in s.tty or s.tty.startswith(("tty", ":")) else ""
                out[i] = replace(
                    o, tty=real if not _real(o.tty) and real else o.tty, ident=o.ident or s.ident, seat=o.seat or s.seat,
                    service=o.service or s.service, host=o.host or s.host,
                )  # fmt: skip
    return out


def _real(tty: str) -> bool:
    """Return whether ``tty`` names a real terminal or display. sshd reports "ssh" before a session has one."""
    return tty.startswith(("pts/", "tty", ":"))


def _same(a: Session, b: Session, ancestors: dict[int, list[int]]) -> bool:
    if a.pid == b.pid or a.pid in ancestors.get(b.pid, []) or b.pid in ancestors.get(a.pid, []):
        return a.user == b.user
    return _real(a.tty) and a.tty == b.tty and a.user == b.user
