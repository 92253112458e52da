"""Headers, libraries and other code that compilers, loaders and interpreters open by the thousand, read once and never lock.

A FLUSH makes each close(2) wait for home.  For a file that is open read-only, its one purpose is to release the process's record locks on
that file.  Code files are therefore opened with FOPEN_NOFLUSH, unless the guest has a record lock on them.  A lock that is taken later is
released by the last close of its open file, or by closing a descriptor that was opened after it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import islice, pairwise

_HEADERS = rb"h|hh|hpp|hxx|tcc|ipp|inl|cuh"
_LIBRARIES = rb"a|o|rlib|rmeta|jar|so(\.\d+)*"
_MODULES = rb"pyc|pm|rb|[cm]?js|lua|tcl|class|elc|cmake|sty"
_OF_LIBC = rb".*\.mo|(ld\.so|gconv-modules)\.cache|(SYS_)?LC_[A-Z]+|locale[.-](alias|archive)"
_CODE = re.compile(rb".*\.(%b|%b|%b)|%b" % (_HEADERS, _LIBRARIES, _MODULES, _OF_LIBC))
_WITHOUT_SUFFIX = {(b"c++", b"include"), (b"zoneinfo", b"share")}
_IN_ETC = {b"passwd", b"group", b"nsswitch.conf", b"hosts", b"host.conf", b"resolv.conf", b"gai.conf", b"services", b"protocols"}


def is_code(name: bytes, above: Iterable[bytes]) -> bool:
    """Return whether a regular file called ``name`` is code, or data that the C library loads into every process.

    ``above`` has the names of its directories, the nearest first.  They identify the standard headers of C++, the time zones, and the
    databases of the name service.
    """
    if name in _IN_ETC:
        return next(iter(above), b"") == b"etc"
    return _CODE.fullmatch(name) is not None or (b"." not in name and not _WITHOUT_SUFFIX.isdisjoint(pairwise(islice(above, 4))))
