"""Loads ``pages.so``, the compiled part of :mod:`mig.memory`, :mod:`mig.trust.direct` and :mod:`mig.network.options`.

The library is loaded on first use. Calls into it release the GIL.
"""

from __future__ import annotations

import ctypes
import errno
import os
from ctypes import c_char_p, c_double, c_int, c_long, c_size_t, c_uint16, c_uint32, c_uint64, c_void_p
from functools import cache

from mig import binaries, paths

NAME = "pages.so"

_DECLARED = {
    "known_new": (c_void_p,),
    "known_free": (None, c_void_p),
    "known_key": (c_void_p, c_void_p, c_void_p),
    "known_block": (c_void_p, c_void_p, c_uint16, c_uint64, c_int),
    "known_names": (c_size_t, c_void_p, c_void_p, c_size_t),
    "look": (c_int, c_void_p, c_uint16, c_uint64, c_void_p, c_uint32, c_int, c_void_p),
    "compare": (None, c_void_p, c_uint16, c_uint64, c_void_p, c_uint32, c_void_p),
    "carry": (None, c_void_p, c_void_p, c_int, c_uint16, c_void_p, c_uint32, c_void_p, c_void_p, c_void_p),
    "keep_waiting": (c_int, c_void_p, c_void_p, c_void_p, c_uint32, c_int, c_void_p, c_uint64, c_int, c_void_p),
    "unusual": (c_int, c_int, c_char_p, c_int, c_void_p),
    "compare_and_swap": (c_uint64, c_void_p, c_int, c_uint64, c_uint64),
    "direct_prepare": (c_void_p, c_char_p),
    "direct_begin": (c_void_p, c_void_p, c_int, c_int),
    "direct_handshake": (c_int, c_void_p, c_char_p, c_int, c_void_p),
    "direct_flight": (c_size_t, c_void_p, c_void_p, c_size_t),
    "direct_write": (c_int, c_void_p, c_void_p, c_size_t, c_int),
    "direct_read": (c_long, c_void_p, c_void_p, c_size_t, c_int, c_int),
    "direct_waited": (c_double, c_void_p),
    "direct_end": (None, c_void_p),
    "direct_free": (None, c_void_p),
}


@cache
def problem() -> str:
    """Return why ``pages.so`` cannot be used, or "" if it can."""
    return binaries.problem(NAME)


@cache
def library() -> ctypes.CDLL:
    """Load ``pages.so``; raise ``OSError`` if it is missing or was built for another version."""
    if why := problem():
        raise OSError(errno.ENOENT, why)
    # its OpenSSL is the system's, whatever the interpreter was linked with
    lib = ctypes.CDLL(str(paths.libexec() / NAME), mode=os.RTLD_NOW | os.RTLD_LOCAL | os.RTLD_DEEPBIND)
    for name, (returned, *given) in _DECLARED.items():
        function = getattr(lib, name)
        function.restype, function.argtypes = returned, given
    return lib


class _Buffer(ctypes.Structure):
    """The C API's ``Py_buffer``."""

    _fields_ = [
        ("buf", c_void_p), ("obj", c_void_p), ("len", ctypes.c_ssize_t), ("itemsize", ctypes.c_ssize_t),
        ("readonly", c_int), ("ndim", c_int), *((name, c_void_p) for name in ("format", "shape", "strides", "suboffsets", "internal")),
    ]  # fmt: skip


_get, _release = ctypes.pythonapi.PyObject_GetBuffer, ctypes.pythonapi.PyBuffer_Release
_get.argtypes, _release.argtypes = [ctypes.py_object, c_void_p, c_int], [c_void_p]


def address(buffer: bytes | bytearray | memoryview) -> int:
    """Return the address of a buffer's contents. It is valid while the caller keeps the buffer alive and does not resize it."""
    found = _Buffer()
    _get(buffer, ctypes.byref(found), 0)
    where = int(found.buf or 0)
    _release(ctypes.byref(found))
    return where
