"""Clients of D-Bus and X11 by the libraries that programs use, for a servant."""

import ctypes
from ctypes import byref, c_char_p, c_int, c_ulong, c_void_p


class Pointer(c_void_p):
    """One that ctypes does not turn into a number."""


class Bus:
    """A connection by systemd's library."""

    def __init__(self, address: str) -> None:
        self.lib, self.bus = ctypes.CDLL("libsystemd.so.0"), Pointer()
        self.lib.sd_bus_new(byref(self.bus))
        self.lib.sd_bus_set_address(self.bus, address.encode())
        self.lib.sd_bus_set_bus_client(self.bus, 1)
        assert self.lib.sd_bus_start(self.bus) >= 0

    def who(self) -> tuple[bytes | None, int]:
        """Its name, and the process that the bus takes it for."""
        name, reply, pid, bus = c_char_p(), Pointer(), c_int(), b"org.freedesktop.DBus"
        self.lib.sd_bus_get_unique_name(self.bus, byref(name))
        assert self.lib.sd_bus_call_method(self.bus, bus, b"/", bus, b"GetConnectionUnixProcessID", None, byref(reply), b"s", name) >= 0
        self.lib.sd_bus_message_read(reply, b"u", byref(pid))
        return name.value, pid.value

    def send_descriptor(self) -> int:
        """The errno, or 0."""
        return max(0, -int(self.lib.sd_bus_emit_signal(self.bus, b"/", b"a.b", b"C", b"h", 0)))


class Screen:
    """A connection by Xlib, with a picture in the server."""

    def __init__(self, display: str) -> None:
        x = self.lib = ctypes.CDLL("libX11.so.6")
        x.XOpenDisplay.restype = x.XDefaultGC.restype = x.XGetImage.restype = Pointer
        self.display = x.XOpenDisplay(display.encode())
        assert self.display
        self.picture = c_ulong(x.XCreatePixmap(self.display, c_ulong(x.XDefaultRootWindow(self.display)), 500, 500, 24))
        self.drawn = 0

    def draw(self, colour: int) -> list[int]:
        """One more point; returns the colours of all, as the server has them."""
        x, pen = self.lib, self.lib.XDefaultGC(self.display, 0)
        x.XSetForeground(self.display, pen, c_ulong(colour))
        x.XDrawPoint(self.display, self.picture, pen, self.drawn, 499)
        self.drawn += 1
        image = x.XGetImage(self.display, self.picture, 0, 0, 500, 500, c_ulong(0xFFFFFF), 2)
        return [x.XGetPixel(image, n, 499) for n in range(self.drawn)]

    def has(self, extension: str) -> bool:
        """Whether the server offers it."""
        return bool(self.lib.XQueryExtension(self.display, extension.encode(), *(byref(c_int()) for _ in range(3))))


def gets_segment() -> bool:
    """Whether System V shared memory can be made."""
    libc = ctypes.CDLL(None)
    return bool(libc.shmctl(libc.shmget(0, 4096, 0o600), 0, None) == 0)
