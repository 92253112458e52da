"""Records all that a process can learn about itself and its surroundings.

``witness.py DIRECTORY``: opens one object of each common kind, and at each SIGUSR1 writes its facts to a new ``DIRECTORY/reports/*.json``.
"""

import ctypes
import fcntl
import json
import mmap
import os
import resource
import signal
import socket
import sys
import time

STAT = ("mode", "ino", "dev", "rdev", "nlink", "uid", "gid", "size", "blksize", "blocks", "mtime_ns", "ctime_ns")
STATFS = ("bsize", "frsize", "blocks", "files", "flag", "namemax", "fsid")
STATUS = """Name Umask Tgid Pid PPid TracerPid Uid Gid Groups NSpid NSpgid NSsid Threads SigBlk SigIgn SigCgt CapInh CapPrm CapEff CapBnd
CapAmb NoNewPrivs Seccomp THP_enabled Cpus_allowed_list Mems_allowed_list Speculation_Store_Bypass"""
OWN_FILES = "cmdline comm environ limits cgroup oom_score_adj coredump_filter personality loginuid sessionid uid_map gid_map timerslack_ns"
SYSTEM_FILES = """/etc/hostname /etc/machine-id /proc/version /proc/sys/kernel/hostname /proc/sys/kernel/random/boot_id
/proc/sys/kernel/domainname /proc/sys/kernel/pid_max /proc/sys/kernel/shmmax /proc/sys/fs/nr_open /proc/sys/net/core/somaxconn
/proc/sys/net/ipv4/ip_local_port_range /proc/sys/net/ipv4/tcp_keepalive_time /sys/devices/system/cpu/online
/sys/kernel/mm/transparent_hugepage/defrag /sys/class/net/lo/mtu /sys/class/net/eth0/address"""
CLOCKS = {"realtime": 0, "monotonic": 1, "monotonic_raw": 4, "monotonic_coarse": 6, "boottime": 7, "tai": 11}
libc = ctypes.CDLL(None, use_errno=True)


def text(path):
    with open(path, errors="replace") as f:
        return f.read()


def open_objects():
    """Descriptors by name."""
    with open("input", "w") as f:
        f.write("input\n" * 1000)
    os.mkdir("directory")
    os.symlink("input", "link")
    fds = {
        "input": os.open("input", os.O_RDONLY),
        "output": os.open("output", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640),
        "mapped": os.open("mapped", os.O_RDWR | os.O_CREAT, 0o600),
        "deleted": os.open("deleted", os.O_RDWR | os.O_CREAT, 0o600),
        "library": os.open(os.__file__, os.O_RDONLY),
        "null": os.open("/dev/null", os.O_RDWR),
        "memfd": os.memfd_create("witness"),
        "pipe": os.pipe()[0],
        "socketpair": [s.detach() for s in socket.socketpair()][1],
    }
    os.unlink("deleted")
    os.read(fds["input"], 100)
    for name in ("output", "mapped", "deleted", "memfd"):
        os.write(fds[name], b"x" * 4096)
    fcntl.flock(fds["output"], fcntl.LOCK_EX)
    return fds


def file_facts(target):
    st = os.stat(target) if isinstance(target, int) else os.lstat(target)
    vfs, magic = os.statvfs(target), ctypes.create_string_buffer(256)
    libc.fstatfs(target, magic) if isinstance(target, int) else libc.statfs(target.encode(), magic)
    facts = {f"st_{k}": getattr(st, f"st_{k}") for k in STAT} | {f"f_{k}": getattr(vfs, f"f_{k}") for k in STATFS}
    return facts | {"f_type": hex(int.from_bytes(magic[:8], "little"))}


def descriptor_facts(fd):
    position, flags = (line.split()[1] for line in text(f"/proc/self/fdinfo/{fd}").splitlines()[:2])
    return file_facts(fd) | {"position": position, "flags": flags, "name": os.readlink(f"/proc/self/fd/{fd}")}


def identity(path):
    """Of what others change, only what identifies it."""
    return {k: v for k, v in file_facts(path).items() if k in ("st_mode", "st_ino", "st_dev", "st_uid", "f_type")}


def source_address():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as s:
        s.connect(("n2", 9))  # sends nothing
        return s.getsockname()[0]


def of_interfaces(request):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as s:
        return {name: fcntl.ioctl(s, request, name.encode().ljust(40, b"\0"))[16:24].hex() for _, name in socket.if_nameindex()}


def fields(path, names):
    lines = dict(map(str.strip, line.split(":", 1)) for line in text(path).splitlines() if ":" in line)
    return {name: lines.get(name) for name in names}


def probes(fds):
    """A function for each fact or group of facts."""
    yield "id", lambda: {name: getattr(os, f"get{name}")() for name in ("pid", "ppid", "pgrp", "resuid", "resgid", "groups")}
    yield "id.sid", lambda: os.getsid(0)
    yield "clock", lambda: {name: time.clock_gettime(number) for name, number in CLOCKS.items()}
    yield "clock.uptime", lambda: float(text("/proc/uptime").split()[0])
    yield "cpu_time", lambda: {"process": time.process_time(), "thread": time.thread_time(), "rusage": sum(resource.getrusage(0)[:2])}
    yield "start_time", lambda: text("/proc/self/stat").rpartition(")")[2].split()[19]
    yield "boot_time", lambda: next(int(line.split()[1]) for line in text("/proc/stat").splitlines() if line.startswith("btime"))
    yield "limit", lambda: {name[7:]: resource.getrlimit(getattr(resource, name)) for name in dir(resource) if name.startswith("RLIMIT_")}
    yield "scheduling", lambda: {"nice": os.nice(0), "policy": os.sched_getscheduler(0), "cpus": sorted(os.sched_getaffinity(0))}
    yield "uname", lambda: dict(zip(("system", "node", "release", "version", "machine"), os.uname(), strict=True))
    yield "hardware", lambda: fields("/proc/cpuinfo", ["model name"]) | fields("/proc/meminfo", ["MemTotal"]) | {"cpus": os.cpu_count()}
    yield "network.interfaces", lambda: sorted(socket.if_nameindex())
    yield "network.mac_addresses", lambda: of_interfaces(0x8927)  # SIOCGIFHWADDR
    yield "network.netmasks", lambda: of_interfaces(0x891B)  # SIOCGIFNETMASK
    yield "network.routes", lambda: text("/proc/net/route")
    yield "network.own_address", lambda: socket.gethostbyname(socket.gethostname())
    yield "network.source_address", source_address
    yield "mounts", lambda: sorted(line.split()[1:3] for line in text("/proc/self/mounts").splitlines())
    yield "cwd", os.getcwd
    yield "devices", lambda: sorted(os.listdir("/dev"))
    yield "root_directory", lambda: sorted(os.listdir("/"))
    yield "init", lambda: text("/proc/1/comm")
    yield "self.status", lambda: fields("/proc/self/status", STATUS.split())
    yield "self.descriptors", lambda: sorted(os.listdir("/proc/self/fd"))
    yield "self.exe", lambda: os.readlink("/proc/self/exe")
    yield "self.mapped_files", lambda: sorted({line.split(None, 5)[5] for line in text("/proc/self/maps").splitlines() if " /" in line})
    yield "self.ns", lambda: {name: os.readlink(f"/proc/self/ns/{name}") for name in os.listdir("/proc/self/ns")}
    for name in OWN_FILES.split():
        yield f"self.{name}", lambda name=name: text(f"/proc/self/{name}")
    for path in SYSTEM_FILES.split():
        yield path, lambda path=path: text(path)
    for name, fd in fds.items():
        yield f"open.{name}", lambda fd=fd: descriptor_facts(fd)
    for path in ("input", "directory", "link"):
        yield f"path.{path}", lambda path=path: file_facts(path)
    for name, path in {"cwd": ".", "root": "/", "tmp": "/tmp", "shm": "/dev/shm"}.items():
        yield f"path.{name}", lambda path=path: identity(path)


def report(fds):
    facts = {}
    for name, probe in probes(fds):
        try:
            value = probe()
        except OSError as e:
            value = e.strerror
        facts |= {f"{name}.{k}": v for k, v in value.items()} if isinstance(value, dict) else {name: value}
    name = f"reports/{os.urandom(8).hex()}"
    with open(name, "w") as f:
        json.dump(facts, f)
    os.rename(name, f"{name}.json")


def main():
    os.chdir(sys.argv[1])
    os.umask(0o027)
    resource.setrlimit(resource.RLIMIT_NOFILE, (500, 600))
    fds = open_objects()
    requests = []
    signal.signal(signal.SIGUSR1, lambda *_: requests.append(True))
    with mmap.mmap(fds["mapped"], 4096):
        os.mkdir("reports")
        while True:
            time.sleep(0.05)
            if requests and requests.pop():
                report(fds)


if __name__ == "__main__":
    main()
