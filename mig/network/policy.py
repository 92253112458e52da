"""Detect whether home's firewall or routing depends on a packet's sender: its user, group or cgroup."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import struct
from collections.abc import Iterable
from pathlib import Path

from mig.kernel import cgroup, libc, procfs
from mig.kernel.netlink import NETFILTER, ROUTE, Netlink, attributes

_GET_NFT_RULE, _GET_GENERATION, _GET_FIB_RULE = 10 << 8 | 7, 10 << 8 | 16, 34
_FRA_UID_RANGE = 20
_BY_SENDER = {
    (b"meta\0", 2): {struct.pack(">I", key) for key in (10, 11, 23)},  # skuid, skgid, cgroup
    (b"socket\0", 1): {struct.pack(">I", 3)},  # cgroupv2
    (b"match\0", 1): {b"owner\0", b"cgroup\0"},
}
"""The attribute values with which an nf_tables expression matches on the sender, by expression name and attribute."""
_EGRESS = (1,)
_ON_SOCKETS = (0, 2, 8, 9, 10, 11, 12, 13, 14, 15)
"""BPF attach types: ingress, and the creation, bind, connect and sendmsg of sockets."""
_NR_BPF, _PROG_QUERY, _EFFECTIVE = 321, 16, 1
_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.argtypes = [ctypes.c_long] * 4


class Policy:
    """A cached check of the current network namespace's firewall and routing rules."""

    def __init__(self) -> None:
        self._generation, self._in_nft = b"", False

    def by_sender(self, group: Path | None) -> bool:
        """Return whether a rule matches on a packet's user, group or cgroup, or a BPF program filters the egress of cgroup ``group``."""
        return self._nft() or routes_by_user() or _legacy() or (group is not None and _programs(group, _EGRESS) > 0)

    def _nft(self) -> bool:
        try:
            with contextlib.closing(Netlink(NETFILTER)) as link:
                generation = dict(attributes(link.ask(_GET_GENERATION, bytes(4))[4:]))[1]
                if generation != self._generation:
                    self._in_nft = any(_looks_at_sender(body) for _, body in link.dump(_GET_NFT_RULE, bytes(4)))
                    self._generation = generation
        except OSError as e:
            if e.errno not in (errno.EPROTONOSUPPORT, errno.EINVAL, errno.EOPNOTSUPP, errno.EPERM):  # no nf_tables, or not for us
                raise
        return self._in_nft


def _looks_at_sender(rule: bytes) -> bool:
    about = dict(attributes(rule[4:]))
    if about[1].startswith(b"mig-"):
        return False
    expressions = (dict(attributes(e)) for _, e in attributes(about.get(4, b"")))
    return any(value in _BY_SENDER.get((e[1], kind), ()) for e in expressions for kind, value in attributes(e.get(2, b"")))


def routes_by_user() -> bool:
    """Whether a routing rule has a range of users."""
    with contextlib.closing(Netlink(ROUTE)) as link:
        return any(_FRA_UID_RANGE in dict(attributes(body[12:])) for _, body in link.dump(_GET_FIB_RULE, bytes(12)))


def _legacy() -> bool:
    """Return whether iptables-legacy may match on the sender. It reveals only its tables and loaded matches, not the rules."""
    for name in ("ip", "ip6"):
        with contextlib.suppress(FileNotFoundError):
            tables, matches = (procfs.read(f"/proc/net/{name}_tables_{what}").split() for what in ("names", "matches"))
            if tables and {b"owner", b"cgroup"} & {*matches}:
                return True
    return False


def filters_sockets(group: Path | None) -> bool:
    """Whether the cgroup has BPF programs that only a socket at home would meet, apart from those that apply to the whole machine."""
    return group is not None and _programs(group, _ON_SOCKETS) > _programs(cgroup.root(), _ON_SOCKETS)


def _programs(group: Path, attach_types: Iterable[int]) -> int:
    """Count the BPF programs of these attach types in effect for a cgroup; 0 if the kernel has none or does not report them."""
    count, fd = 0, os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for kind in attach_types:
            query = ctypes.create_string_buffer(struct.pack("=III", fd, kind, _EFFECTIVE), 64)
            if _libc.syscall(_NR_BPF, _PROG_QUERY, ctypes.addressof(query), len(query)) == 0:
                count += struct.unpack_from("=I", query, 24)[0]
            elif ctypes.get_errno() not in (errno.ENOSYS, errno.EINVAL, errno.EPERM):
                libc.oserror("bpf", group)
    finally:
        os.close(fd)
    return count


def obstacle(cgroup: Path | None, *, by_sender: bool, unable: str, users: int) -> str:
    """Return why a tree in ``cgroup`` would escape home's rules on another node, or "".

    ``by_sender``: the firewall has rules by user or cgroup. ``unable``: why home cannot lend its network, or "".
    """
    if filters_sockets(cgroup):
        return (
            f"its cgroup {cgroup} filters its sockets with BPF (systemd's IPAddressDeny=, IPAccounting=, SocketBindDeny=), which would "
            "not hold on another node: run it at home, or outside of that unit"
        )
    if by_sender and unable:
        return f"home's firewall has rules by user or cgroup, and home cannot lend its network ({unable}): run it at home"
    if by_sender and users > 1:
        return "its processes have several users, which home's firewall rules by user could not tell apart: run it at home"
    return ""
