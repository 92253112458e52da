"""The names in a UTS namespace: the host name and the NIS domain name."""

from __future__ import annotations

import ctypes
import socket

from mig.kernel.libc import oserror

_ENCODING = "latin-1"  # the kernel accepts any bytes
_SIZE = 65
_libc = ctypes.CDLL(None, use_errno=True)
_libc.getdomainname.argtypes = _libc.setdomainname.argtypes = [ctypes.c_char_p, ctypes.c_size_t]


def domain_name() -> str:
    """Return the NIS domain name, which is "(none)" if it was never set."""
    name = ctypes.create_string_buffer(_SIZE)
    if _libc.getdomainname(name, _SIZE):
        oserror("getdomainname")
    return name.value.decode(_ENCODING)


def set_names(host: str, domain: str) -> None:
    """Set the names of the calling thread's namespace, except an empty one. Raises ``OSError``."""
    if host:
        socket.sethostname(host)
    if (name := domain.encode(_ENCODING, "replace")) and _libc.setdomainname(name, len(name)):
        oserror("setdomainname")
