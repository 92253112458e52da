"""Writes the manual pages, completion scripts, alert rules and dashboard below a prefix's ``share``. It imports only the standard library,
because setup.py uses it.
"""

from __future__ import annotations

from pathlib import Path

from omdev import roff

COMMANDS = ("migrate", "moslab", "mosctl", "mosmon", "mosps", "mosrun", "omdiscd")
"""The commands that have shell completion; nobody types mospam."""
_TOOLS = Path(__file__).parents[1] / "omtools"


def write(pages: Path, share: Path, source: str) -> list[Path]:
    """Write the manual pages of the directory ``pages``, and the tools' data files, below ``share``; returns the files."""
    files = roff.write_all(pages, share / "man", source)
    # bash-completion and fish look for a file a command, zsh for one that names its commands
    wanted = [("completion/mig.bash", f"bash-completion/completions/{c}") for c in COMMANDS]
    wanted += [("completion/mig.fish", f"fish/vendor_completions.d/{c}.fish") for c in COMMANDS]
    wanted += [(f"metrics/{name}", f"openmosix/{name}") for name in ("alerts.yml", "dashboard.json")]
    for original, target in [*wanted, ("completion/mig.zsh", "zsh/site-functions/_mig")]:
        file = share / target
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes((_TOOLS / original).read_bytes())
        files.append(file)
    return files
