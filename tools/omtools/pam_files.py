"""Shows, installs and removes the line in /etc/pam.d through which PAM reports sessions to omdiscd.

The line is ``optional``, so it can never refuse a login. Each file is replaced atomically, keeping its owner and mode. Files that other
tools generate (Debian's common-session, by pam-auth-update) are not in the default list; they have their own way to add a module.
"""

from __future__ import annotations

import os
from pathlib import Path

from mig import installation, paths
from mig.errors import BadInput, MigError, NotPermitted
from mig.kernel.fullio import write_all
from omtools import output

DIRECTORY = Path("/etc/pam.d")
MARK = "# openMosix: tells omdiscd of logins (mospam(8))"
SUGGESTED = (
    "sshd", "login", "remote", "su-l", "gdm-password", "gdm-autologin", "lightdm", "lightdm-autologin", "sddm", "sddm-autologin", "xdm",
)  # fmt: skip
"""PAM services whose sessions belong to people. By default, those that exist get the line."""


def line() -> str:
    """Return the PAM configuration line that runs this installation's mospam."""
    run = f" --run {paths.RUN}" if str(paths.RUN) != "/run/mig" else ""
    return f"session  optional  pam_exec.so quiet seteuid {program()}{run}"


def program() -> Path:
    """Return the path of the compiled mospam helper."""
    return paths.libexec() / "mospam"


def chosen(names: list[str]) -> list[Path]:
    """Return the files of the PAM services ``names``, or of the default services. Raises :class:`BadInput` for an unknown service."""
    if not names:
        return [f for f in (DIRECTORY / n for n in SUGGESTED) if f.is_file()]
    out = []
    for n in names:
        f = DIRECTORY / n
        if "/" in n or n.startswith(".") or not f.is_file():
            raise BadInput(f"there is no service {n} in {DIRECTORY}", hint="name a file of it, as: mosctl pam install sshd")
        out.append(f)
    return out


def has(text: str) -> bool:
    """Return whether the PAM file ``text`` has a mospam line, of this or another installation."""
    return any(_ours(x) for x in text.splitlines())


def _ours(text: str) -> bool:
    words = text.split()
    return text.strip() == MARK or (
        "pam_exec.so" in words and any(w.rpartition("/")[2] == "mospam" for w in words) and not text.lstrip().startswith("#")
    )


def added(text: str) -> str:
    """Return the PAM file ``text`` with exactly one mospam line, at its end."""
    kept = removed(text)
    return kept + ("" if kept.endswith("\n") or not kept else "\n") + f"{MARK}\n{line()}\n"


def removed(text: str) -> str:
    """Return the PAM file ``text`` without mospam lines and their comments."""
    return "".join(x for x in text.splitlines(keepends=True) if not _ours(x))


def _write(f: Path, text: str) -> None:
    real = f.resolve()
    st = real.stat()
    fresh = real.with_name(f".{real.name}.mig-new")
    fresh.unlink(missing_ok=True)
    fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        write_all(fd, text.encode("utf-8", "surrogateescape"))
        os.fchmod(fd, st.st_mode & 0o7777)
        os.fchown(fd, st.st_uid, st.st_gid)
        os.fsync(fd)
    except OSError:
        fresh.unlink()
        raise
    finally:
        os.close(fd)
    os.replace(fresh, real)


def run(action: str, names: list[str], *, json: bool = False) -> int:
    """Run ``mosctl pam`` with ``action`` (show, install or remove) on the services ``names``. Return the exit status; raises
    :class:`MigError`.
    """
    files = chosen(names)
    texts = {f: f.read_text(errors="surrogateescape") for f in files}
    if action == "show":
        rows = [{"service": f.name, "installed": has(t)} for f, t in texts.items()]
        if json:
            output.print_json({"line": line(), "program": str(program()), "services": rows})
            return 0
        print(line())
        for r in rows:
            print(f"  {DIRECTORY / str(r['service'])}: {'has it' if r['installed'] else 'has it not'}")
        if not program().exists():
            print(f"  ({program()} is not there: {installation.remedy('helpers')})")
        return 0
    if os.geteuid() != 0:
        raise NotPermitted(f"only root may change {DIRECTORY}")
    if action == "install" and not program().exists():
        raise MigError(f"{program()} is not there; nothing was changed", hint=installation.remedy("helpers"))
    if not files:
        raise BadInput(f"none of {', '.join(SUGGESTED)} is in {DIRECTORY}; nothing was changed", hint="name the service's file")
    for f, text in texts.items():
        new = added(text) if action == "install" else removed(text)
        if new == text:
            print(f"{f}: {'has the line already' if action == 'install' else 'has no mospam line'}")
        else:
            try:
                _write(f, new)
            except OSError as e:
                raise MigError(f"{f} cannot be written: {e.strerror}; it is unchanged") from e
            print(f"{f}: the line was {'added' if action == 'install' else 'removed'}")
    if action == "install":
        print('It applies from the next login. omdiscd.toml decides what follows: leave_on = "login" (see docs/adaptive-pool.md).')
    return 0
