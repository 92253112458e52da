"""The machines' disks: a small ordinary Debian of each release, made once and kept in the user's cache directory.

A machine has no way out, so what the project's package needs of Debian is there already, and so is the Python that runs the tests.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from omtools.setup import debian, system_python

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "openmosix-machines"
_PACKAGES = (
    "linux-image-amd64", "initramfs-tools", "systemd-sysv", "udev", "dbus", "libpam-systemd", "openssh-server", "iproute2", "kmod",
    "procps", "python3", "debian-archive-keyring", "zstd",
)  # fmt: skip
_MASKED = ("apt-daily.timer", "apt-daily-upgrade.timer", "dpkg-db-backup.timer", "e2scrub_all.timer", "fstrim.timer", "getty@tty1.service",
           "serial-getty@ttyS0.service", "systemd-binfmt.service")  # fmt: skip
_BEFORE_THE_KERNEL = """set -e
mkdir -p "$1/etc/initramfs-tools/conf.d" "$1/usr/share/initramfs-tools/modules.d"
echo MODULES=list >"$1/etc/initramfs-tools/conf.d/machines"
printf 'virtio_pci\\nvirtio_blk\\next4\\n' >"$1/usr/share/initramfs-tools/modules.d/machines"
"""
_FETCH = """set -e
export APT_CONFIG="$MMDEBSTRAP_APT_CONFIG"
apt-get -q -y -o APT::Install-Recommends=true --download-only install '{package}'
"""
_INSTALL = """set -e
chroot "$1" sh -ec 'cd /var/cache/apt/archives; apt-get -q -y --no-download install $(for d in *.deb; do dpkg-deb -f "$d" Package; done)'
"""
_GUARD = ("unshare", "--mount", "sh", "-ec", 'mount --bind -o ro /var/lib/dpkg /var/lib/dpkg; exec "$@"', "sh")
"""Before the command that makes an image: whatever happens in it, no package is installed on this machine."""
_NETWORK = "[Match]\nMACAddress={mac}\n[Network]\nAddress={address}\nLinkLocalAddressing=ipv6\nIPv6AcceptRA=no\n"
_WAY_IN = """# The tests' own way in: no login, so that PAM, logind and omdiscd do not hear of it.
[Unit]
After=network.target ssh.service
[Service]
Type=notify
ExecStart=/usr/sbin/sshd -D -p 2222 -o UsePAM=no -o PidFile=none -o MaxSessions=50
ExecStartPost=/bin/sh -c 'echo THE WAY IN IS OPEN >/dev/ttyS0'
RuntimeDirectory=sshd
RuntimeDirectoryPreserve=yes
[Install]
WantedBy=multi-user.target
"""
_FILES = {
    "etc/fstab": "",
    "etc/hosts": "127.0.0.1 localhost\n10.77.0.1 vm1\n10.77.0.2 vm2\n",
    "etc/machine-id": "",  # each machine makes its own at its first boot
    "etc/.updated": "",  # later than /usr: what systemd does at the first boot of another version is done
    "var/.updated": "",
    "etc/systemd/network/lan1.network": _NETWORK.format(mac="52:54:00:77:00:01", address="10.77.0.1/24"),
    "etc/systemd/network/lan2.network": _NETWORK.format(mac="52:54:00:77:00:02", address="10.77.0.2/24"),
    "etc/systemd/network/way-in.network": _NETWORK.format(mac="52:54:00:88:00:01", address="10.0.2.15/24"),
    "etc/systemd/system/way-in.service": _WAY_IN,
}


@dataclass(frozen=True)
class Image:
    """A directory with a disk, the kernel and first file system that boot it, and the key that opens it."""

    directory: Path

    @property
    def disk(self) -> Path:
        return self.directory / "disk"

    @property
    def kernel(self) -> Path:
        return self.directory / "vmlinuz"

    @property
    def initrd(self) -> Path:
        return self.directory / "initrd"

    @property
    def key(self) -> Path:
        return self.directory / "key"


def image(release: str, package: Path, more: tuple[str, ...] = ()) -> Image:
    """Return the disk of a Debian release with ``more`` packages, on which ``package`` can be installed. Making one takes a minute."""
    depends = subprocess.run(["dpkg-deb", "-f", package, "Depends", "Recommends"], check=True, capture_output=True, text=True).stdout
    digest = hashlib.sha256((Path(__file__).read_text() + depends + sys.version + " ".join(more)).encode()).hexdigest()[:12]
    name = "+".join([release, *more[:1]])
    found = CACHE / f"{name}-{digest}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not found.is_dir():
            for old in CACHE.glob(f"{name}-*"):
                shutil.rmtree(old)
            new = CACHE / f"{name}-new"
            new.mkdir()
            _make(release, package, more, new)
            new.rename(found)
    return Image(found)


def _make(release: str, package: Path, more: tuple[str, ...], new: Path) -> None:
    source, root = debian.main_source(), new / "root"
    signed = f"[signed-by={source.signed_by}] " if source.signed_by else ""
    _run(
        *_GUARD, "mmdebstrap", "--mode=root", "--variant=minbase", f"--include={','.join(_PACKAGES + more)}",
        "--skip=cleanup/apt/lists", f"--essential-hook={_BEFORE_THE_KERNEL}",
        f"--customize-hook={_FETCH.format(package=package)}", f"--customize-hook={_INSTALL}",
        release, root, f"deb {signed}{source.uri} {release} main",
    )  # fmt: skip
    system_python.copy_interpreter(root)
    _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "machines", "-f", Image(new).key)
    public = Path(f"{Image(new).key}.pub").read_text()
    keys = {"root/.ssh/authorized_keys": public, "etc/skel/.ssh/authorized_keys": public}
    for name, text in {**_FILES, **keys}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    for action in (("enable", "systemd-networkd", "way-in"), ("mask", *_MASKED)):
        _run("systemctl", f"--root={root}", *action)
    shutil.copy(next((root / "boot").glob("vmlinuz-*")), Image(new).kernel)
    shutil.copy(next((root / "boot").glob("initrd.img-*")), Image(new).initrd)
    _run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=1", "-d", root, Image(new).disk, "5G")
    shutil.rmtree(root)


def _run(*argv: str | Path) -> None:
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace")
    assert done.returncode == 0, f"{argv[0]}: {done.returncode}\n{done.stdout[-4000:]}"
