"""Builds the boot image: a small Debian with live-boot and a copy of this installation. It holds no key and no machine's identity."""

from __future__ import annotations

import fcntl
import importlib.metadata
import importlib.util
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from omdiscd.service import UNIT

from mig import binaries, installation, paths
from omtools.setup import debian, system_python
from omtools.setup.base import SetupError, run

DIRECTORY = paths.STATE / "netboot" / "image"
KERNEL, INITRD, ROOT = "vmlinuz", "initrd", "root.squashfs"
BIOS_LOADER, UEFI_LOADER = "undionly.kpxe", "snponly.efi"
FILES = (KERNEL, INITRD, ROOT, BIOS_LOADER, UEFI_LOADER)
"""The files in an image's directory."""
OVERLAY = "netboot"
"""The directory of the initramfs whose contents are copied over the root file system at boot."""

_SUITE = "trixie"
"""The first Debian release whose CRIU suits its kernel."""
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
_TOOLS: debian.Signs = {"mmdebstrap": "mmdebstrap", "squashfs-tools": "mksquashfs", "debian-archive-keyring": _KEYRING}
_PACKAGES = (
    "linux-image-amd64", "initramfs-tools", "live-boot", "busybox", "zstd", "ipxe", "systemd-sysv", "systemd-timesyncd", "udev", "dbus",
    "kmod", "iproute2", "procps", "criu", "python3-pycriu", "libstdc++6",
)  # fmt: skip
_NOT_UNPACKED = (
    *(f"/usr/share/{d}/*" for d in ("doc", "man", "info", "locale")),
    *(f"/usr/lib/modules/*/kernel/{d}/*" for d in ("sound", "drivers/gpu", "drivers/media", "drivers/net/wireless")),
)
"""What a node has no use for. The whole image stays in its memory."""
_MASKED = ("apt-daily.timer", "apt-daily-upgrade.timer", "dpkg-db-backup.timer", "fstrim.timer", "systemd-firstboot.service")
_BUILD_S = 4 * 3600

_COPY_OVERLAY = f"""\
#!/bin/sh
[ "$1" = prereqs ] || cp -a /{OVERLAY}/. "$rootmnt"
"""
_JOIN_UNIT = f"""\
[Unit]
Description=join the openMosix pool
Wants=network-online.target
After=network-online.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStartPre=/usr/bin/mosctl setup
ExecStart={system_python.PYTHON} -u -m omtools.netboot.node
StandardOutput=journal+console

[Install]
WantedBy=multi-user.target
"""
_SYSTEM_FILES = {
    "etc/machine-id": "",  # systemd generates one at each boot
    "etc/.updated": "",  # newer than /usr, so systemd skips its update services
    "var/.updated": "",
    "etc/hostname": "",  # mmdebstrap copies this file and the next from the building machine
    "etc/resolv.conf": "",
    "etc/apt/sources.list": "",  # a mirror's URL may hold a password
    "var/lib/mig/diskless": "",  # paths.DISKLESS
    "etc/network/interfaces": "",  # unused, but live-boot writes to it
    "etc/hosts": "127.0.0.1 localhost\n::1 localhost\n",
    "etc/sysctl.d/50-netboot.conf": "fs.protected_symlinks = 1\nfs.protected_regular = 2\nfs.protected_fifos = 1\n",
    "etc/systemd/journald.conf.d/netboot.conf": "[Journal]\nStorage=volatile\nRuntimeMaxUse=32M\n",
    "etc/systemd/system/omdiscd.service": UNIT.format(program="/usr/bin/omdiscd", directory="/usr/bin"),
    "etc/systemd/system/omdiscd.service.d/netboot.conf": "[Unit]\nConditionPathExists=/etc/mig/cluster.key\n",
    "etc/systemd/system/omdiscd-join.service": _JOIN_UNIT,
}


def build(include: Sequence[str], mirror: str) -> None:
    """Build the image with the additional Debian packages ``include``, and replace the one in :data:`DIRECTORY`.

    Progress goes to stderr. Raises :class:`SetupError` or ``OSError``; the previous image then stays.
    """
    if absent := debian.missing(_TOOLS):
        raise SetupError(f"building an image needs {', '.join(absent)}", f"apt-get install {' '.join(absent)}")
    if problem := next(filter(None, map(binaries.problem, binaries.SOURCES)), ""):
        raise SetupError(problem, installation.remedy("helpers"))
    DIRECTORY.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    work = DIRECTORY.with_name("build")
    with open(DIRECTORY.with_name("build.lock"), "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SetupError("another mosctl netboot build is running", "wait until it has finished") from None
        if work.exists():  # left by a build that was killed
            shutil.rmtree(work)
        work.mkdir(mode=0o700)
        try:
            _progress(1, f"downloading and installing Debian {_SUITE} (a few minutes)")
            _bootstrap(work, include, mirror)
            _progress(2, "copying this installation of openMosix")
            _install_project(work / "root")
            _progress(3, "compressing the image")
            _pack(work / "root", work / "new")
            if DIRECTORY.exists():
                DIRECTORY.rename(work / "old")
            (work / "new").rename(DIRECTORY)
        finally:
            shutil.rmtree(work)


def _progress(step: int, text: str) -> None:
    print(f"[{step}/3] {text}", file=sys.stderr, flush=True)


def _sources(mirror: str) -> list[str]:
    """Return the package sources: ``mirror``, else this machine's own if it runs Debian, else none, which means mmdebstrap's default."""
    if mirror:
        sources = [debian.Source(mirror, (_SUITE,), "")]
    elif debian.os_release().get("ID") == "debian":
        main = debian.main_source()
        sources = [debian.Source(main.uri, (_SUITE,), main.signed_by), *filter(None, [debian.security_source(_SUITE)])]
    else:
        sources = []
    return [f"deb [signed-by={s.signed_by or _KEYRING}] {s.uri} {s.suites[0]} main non-free-firmware" for s in sources]


def _bootstrap(work: Path, include: Sequence[str], mirror: str) -> None:
    """Install Debian into ``work/root``."""
    early = work / "early"  # in place before the kernel's package generates the initramfs
    _write(early / "etc/initramfs-tools/conf.d/netboot", "MODULES=netboot\nRESUME=none\n")
    _write(early / "etc/initramfs-tools/scripts/init-bottom/netboot", _COPY_OVERLAY, 0o755)
    # In namespaces of its own, an interrupted build leaves no process behind, and no mount below the directory that is then removed.
    isolated = ("setpriv", "--pdeathsig=KILL", "unshare", "--mount", "--pid", "--mount-proc", "--kill-child")
    options = (
        "--mode=root", "--variant=minbase", "--architectures=amd64", "--components=main,non-free-firmware",
        f"--include={','.join([*_PACKAGES, *include])}", *(f"--dpkgopt=path-exclude={pattern}" for pattern in _NOT_UNPACKED),
        '--aptopt=APT::Sandbox::User "root"', '--essential-hook=cp -a early/. "$1"',
    )  # fmt: skip
    command = [*isolated, "mmdebstrap", *options, _SUITE, "root", *_sources(mirror)]
    try:
        run(command, cwd=work, timeout=_BUILD_S)
    except SetupError as e:
        hint = "does the mirror answer (--mirror), do the packages of --include exist, and are 2 GB free?"
        raise SetupError(str(e).replace(" ".join(command), "mmdebstrap"), hint) from e


def _install_project(root: Path) -> None:
    """Copy this installation and its Python into ``root``, to where the Debian package has its files, and enable the services."""
    python, modules = system_python.copy_interpreter(root), system_python.below(root, system_python.MODULES)
    run(["chroot", root, "sh", "-c", 'umask 022; exec "$@"', "sh", python, "-m", "venv", "--without-pip", paths.SYSTEM_VENV])
    for package in ("mig", "omdiscd", "omtools"):
        spec = importlib.util.find_spec(package)
        assert spec and spec.origin
        _copy_tree(Path(spec.origin).parent, modules / package)
    project = importlib.metadata.distribution(installation.PACKAGE)
    system_python.copy_dependencies(project, modules)
    for name in ("METADATA", "entry_points.txt"):
        _write(modules / f"openmosix_userspace-{project.version}.dist-info" / name, project.read_text(name) or "")
    for command in project.entry_points.select(group="console_scripts"):
        _write(root / "usr/bin" / command.name, system_python.SCRIPT.format(module=command.module, function=command.attr), 0o755)
    (root / "usr/libexec/mig").mkdir(parents=True)
    for name in binaries.SOURCES:
        shutil.copyfile(paths.libexec() / name, root / "usr/libexec/mig" / name)
        (root / "usr/libexec/mig" / name).chmod(0o755)
    for name, text in _SYSTEM_FILES.items():
        _write(root / name, text)
    run(["chroot", root, system_python.PYTHON, "-m", "compileall", "-q", system_python.MODULES])
    run(["chroot", root, "/usr/bin/systemctl", "--root=/", "enable", "systemd-networkd", "omdiscd", "omdiscd-join"])
    run(["chroot", root, "/usr/bin/systemctl", "--root=/", "mask", *_MASKED])


def _copy_tree(source: Path, target: Path) -> None:
    """Copy a Python package without its bytecode. The copy is readable by all and writable by root, whatever the original's modes."""
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
    for path in (target, *target.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)


def _pack(root: Path, image: Path) -> None:
    """Create the directory ``image`` with :data:`FILES` from the system in ``root``."""
    image.mkdir()
    for name, pattern in ((KERNEL, "boot/vmlinuz-*"), (INITRD, "boot/initrd.img-*")):
        shutil.copyfile(max(root.glob(pattern)), image / name)
    for name in (BIOS_LOADER, UEFI_LOADER):
        shutil.copyfile(root / "usr/lib/ipxe" / name, image / name)
    options = ("-comp", "zstd", "-Xcompression-level", "6", "-no-progress", "-wildcards", "-e", "boot/*", "usr/lib/ipxe")
    run(["mksquashfs", root, image / ROOT, *options], hint=f"is the disk of {DIRECTORY.parent} full?")


def _write(file: Path, text: str, mode: int = 0o644) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding="utf-8")
    file.chmod(mode)
