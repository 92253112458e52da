"""``mospam``: reports the opening and closing of PAM sessions. This script only execs the compiled helper, which PAM should call
directly.
"""

from __future__ import annotations

import os
import sys

TEXT = """usage: mospam [--run DIR] [--help] [--version]

Notifies omdiscd that a login session has opened or closed. PAM runs it through this line in /etc/pam.d:

    {line}

`mosctl pam install` adds the line, and `mosctl pam show` shows it. mospam is not meant to be run by hand, and refuses to run
outside of PAM. See mospam(8).

exit status: 0 done, or nothing to do (a login is never refused)   2 not called by PAM   6 not root
"""


def main() -> int:
    """Print the help or version, or exec the compiled ``mospam`` helper."""
    args = sys.argv[1:]
    if args in (["--help"], ["-h"], ["--version"]):
        from mig import __version__
        from omtools import pam_files

        print(f"mospam {__version__}" if args == ["--version"] else TEXT.format(line=pam_files.line()))
        return 0
    from mig import paths

    program = str(paths.libexec() / "mospam")
    try:
        os.execv(program, [program, *args])
    except OSError as e:
        print(f"mospam: {program}: {e.strerror}; nothing was noted", file=sys.stderr)
        return 0 if os.environ.get("PAM_TYPE") else 2  # PAM's login must go on


if __name__ == "__main__":
    sys.exit(main())
