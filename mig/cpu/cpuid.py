"""Execute CPUID and XGETBV, the instructions with which programs detect CPU features.

``/proc/cpuinfo`` is no substitute: each kernel lists only the features that it has a name for, and programs use others as well.
"""

from __future__ import annotations

import ctypes
import mmap

_CPUID = bytes.fromhex("53 4989d0 89f8 89f1 0fa2 418900 41895804 41894808 4189500c 5b c3")
"""Machine code for ``void cpuid(uint32_t leaf, uint32_t subleaf, uint32_t out[4])``."""
_XGETBV = bytes.fromhex("31c9 0f01d0 48c1e220 4809d0 c3")
"""Machine code for ``uint64_t xcr0(void)``."""

Registers = tuple[int, int, int, int]
"""The result of CPUID: eax, ebx, ecx, edx."""


class CpuidReader:
    """Executes CPUID and XGETBV from a page of machine code. Raises ``OSError`` if executable memory is not allowed."""

    def __init__(self) -> None:
        self._code = mmap.mmap(-1, mmap.PAGESIZE, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
        self._code.write(_CPUID.ljust(64, b"\xcc") + _XGETBV)
        at = ctypes.addressof(ctypes.c_char.from_buffer(self._code))
        self._cpuid = ctypes.CFUNCTYPE(None, ctypes.c_uint32, ctypes.c_uint32, ctypes.c_void_p)(at)
        self._xgetbv = ctypes.CFUNCTYPE(ctypes.c_uint64)(at + 64)

    def cpuid(self, leaf: int, subleaf: int = 0) -> Registers:
        """Return the CPUID registers for a leaf, or zeros beyond the last leaf, where the CPU would repeat another one."""
        last = self._ask(leaf & 0x80000000, 0)[0]
        return self._ask(leaf, subleaf) if leaf <= last else (0, 0, 0, 0)

    def _ask(self, leaf: int, subleaf: int) -> Registers:
        out = (ctypes.c_uint32 * 4)()
        self._cpuid(leaf, subleaf, ctypes.addressof(out))
        return out[0], out[1], out[2], out[3]

    def states(self) -> int:
        """Return XCR0, the mask of register sets that the kernel saves for programs, or 3 (x87 and SSE) without XSAVE."""
        return int(self._xgetbv()) if self.cpuid(1)[2] >> 27 & 1 else 3
