"""One virtual machine: a kernel, a clock and a disk of its own, in software emulation, so that it runs wherever the tests run."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.machines.image import Image

QEMU = Path(sys.prefix) / "qemu" / "qemu-system-x86_64"
_MARK = "THE WAY IN IS OPEN"
QUICK = "fsck.mode=skip mitigations=off cryptomgr.notests no_timer_check nowatchdog random.trust_cpu=on rcupdate.rcu_expedited=1"
"""What a kernel need not do, or check, in emulation."""


class Machine:
    """``vm1`` or ``vm2``.  The two are joined by a cable, and by nothing else; both have a second card that leads nowhere, as many machines
    have one of a container runtime: the tests come in there."""

    def __init__(self, number: int, image: Image, directory: Path, cpu: str = "max", cores: int = 1) -> None:
        self.name, self.image, self.directory = f"vm{number}", image, directory
        self._console, self._monitor = directory / f"{self.name}.console", directory / f"{self.name}.monitor"
        cable = directory / "cable"
        end = "on" if number == 1 else "off"
        argv: list[str | Path] = [
            QEMU, "-name", self.name, "-nodefaults", "-display", "none", "-machine", "q35", "-accel", "tcg,thread=multi",
            "-cpu", f"{cpu},la57=off", "-smp", str(cores), "-m", "1280", "-kernel", image.kernel, "-initrd", image.initrd,
            "-append", f"root=/dev/vda rw console=ttyS0 systemd.hostname={self.name} {QUICK}",
            "-serial", f"file:{self._console}", "-qmp", f"unix:{self._monitor},server=on,wait=off",
            "-drive", f"file={image.disk},format=raw,if=none,id=disk,snapshot=on,cache=unsafe", "-device", "virtio-blk-pci,drive=disk",
            "-netdev", f"stream,id=cable,server={end},addr.type=unix,addr.path={cable}",
            "-device", f"virtio-net-pci,id=lan,netdev=cable,mac=52:54:00:77:00:0{number},romfile=",
            "-netdev", "user,id=way-in,restrict=on,hostfwd=tcp:127.0.0.1:0-:2222,hostfwd=tcp:127.0.0.1:0-:22",
            "-device", "virtio-net-pci,netdev=way-in,mac=52:54:00:88:00:01,romfile=", "-device", "virtio-rng-pci",
        ]  # fmt: skip
        with open(directory / f"{self.name}.errors", "w") as errors:
            environment = {**os.environ, "TMPDIR": "/var/tmp"}  # where what the machine writes to its disk goes
            # a session of its own: Ctrl-C is for pytest, which then ends it
            self.process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=errors, stderr=errors, env=environment, start_new_session=True
            )
        self.wait_for(lambda: self._monitor.exists() and (number == 2 or cable.exists()), 60, "qemu has started")
        network = self.order("human-monitor-command", **{"command-line": "info usernet"})
        forwarded = re.findall(r"HOST_FORWARD\]\s+\d+\s+127\.0\.0\.1\s+(\d+)\s+\S+\s+(\d+)", network)
        self.ports = {int(inside): int(outside) for outside, inside in forwarded}

    def order(self, command: str, **arguments: Any) -> Any:
        """A command for the emulator (QMP); its answer."""
        with socket.socket(socket.AF_UNIX) as s:
            s.connect(str(self._monitor))
            with s.makefile("rw") as f:
                f.readline()
                for request in ({"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments}):
                    f.write(json.dumps(request) + "\n")
                    f.flush()
                    while not {"return", "error"} & (answer := json.loads(f.readline())).keys():
                        pass  # events
        assert "return" in answer, answer
        return answer["return"]

    def cable(self, plugged: bool) -> None:
        """Pull the network cable out of this machine, or plug it in."""
        self.order("set_link", name="lan", up=plugged)

    def power_cycle(self) -> None:
        """As if somebody pulled the plug and put it in again: it boots with what was on the disk."""
        self._leave()
        self._console.write_bytes(b"")
        self.order("system_reset")

    def booted(self) -> None:
        """Wait until the tests can come in.  A connection that is made before anybody listens would wait for many seconds."""

        def there() -> bool:
            assert self.process.poll() is None, (self.directory / f"{self.name}.errors").read_text()
            return _MARK in self._console.read_text(errors="replace")

        self.wait_for(there, 900, f"{self.name} has booted", lambda: self._console.read_text(errors="replace")[-3000:])

    def ssh(self, port: int, user: str, *options: str) -> list[str]:
        """The command line that leads to a port of the machine."""
        settings = ("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR", "BatchMode=yes", *options)
        return ["ssh", "-F", "none", "-i", str(self.image.key), "-p", str(self.ports[port]), *(x for s in settings for x in ("-o", s)),
                f"{user}@127.0.0.1"]  # fmt: skip

    def _control(self, *options: str) -> list[str]:
        return self.ssh(2222, "root", f"ControlPath={self.directory}/{self.name}.ssh", *options)

    def try_run(self, command: str, *, timeout: float = 900, stdin: int = subprocess.DEVNULL) -> subprocess.CompletedProcess[str]:
        """A line for root's shell, to its end; what it says comes as one text."""
        argv = [*self._control("ControlMaster=auto", "ControlPersist=yes"), f"exec 2>&1; {command}"]
        return subprocess.run(argv, stdin=stdin, stdout=subprocess.PIPE, text=True, errors="replace", timeout=timeout)

    def run(self, command: str, *, timeout: float = 900) -> str:
        """The same, which must succeed; shown when a test fails, as it was typed."""
        done = self.try_run(command, timeout=timeout)
        print(f"root@{self.name}:~# {command}\n{done.stdout}", end="", flush=True)
        assert done.returncode == 0, f"{self.name}: {command}: {done.returncode}\n{done.stdout}"
        return done.stdout.strip()

    def put(self, file: Path, to: str) -> None:
        """Copy a file there."""
        with file.open("rb") as f:
            done = self.try_run(f"cat >{to}", stdin=f.fileno())
        assert done.returncode == 0, done.stdout

    def wait_for(self, condition: Callable[[], Any], timeout: float = 900, what: str = "", seen: Callable[[], str] = str) -> Any:
        """Poll until the condition is true; its value.  ``seen`` tells what there was instead."""
        end = time.monotonic() + timeout
        while not (value := condition()):
            if time.monotonic() > end:
                pytest.fail(f"not within {timeout:g} s: {what}\n{seen()}")
            time.sleep(0.3)
        return value

    def _leave(self) -> None:
        subprocess.run([*self._control("ControlMaster=no"), "-O", "exit"], capture_output=True)

    def end(self) -> None:
        """End the emulator; nothing of the machine is left."""
        self._leave()
        self.process.kill()  # one that stands still takes no other signal
        self.process.wait()
