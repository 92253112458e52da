"""Everything at once: nodes lose power, links are cut, helpers are killed, people log in, disks are full, and all the time jobs move.

The jobs of :mod:`tests.guests.surviving` run at most once each, keep their lock, and end as if nothing had happened.  Those without
checkpoints may be lost, but only with their host or home, or with a helper on which docs/internals/states.md says that they depend.
From the fifth job on, a third have a child and an orphan. Moves are ordered for each of their processes, which splits them.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import math
import random
import re
import shutil
import signal
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from omtools.client import Lost
from omtools.moslab import enter, power

from mig.errors import MigError
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import ROUNDS, Expected, Surviving, running
from tests.support.faults.family_job import Family
from tests.support.faults.helpers import FATAL, Helper, helpers, kill_one
from tests.support.waiting import PATIENCE

WORK = "/run/mig/work"
ROOT_EXIT, SUCCESSOR, SAVED = "the root has exited", r"continuing as guest (\d+)", r"checkpoint \d+ is complete"
"""Lines of an agent's log."""
FREED_LOCKS = r"(?m)^mosrun: .*: its file server was killed, so its file locks were free for a time; .*\n"
"""The warning that a job on a terminal gets among its output."""


class Chaos:
    """What is done to the lab, one fault at a time, while others move the jobs.  ``expected``: what each job says, and its files."""

    def __init__(self, lab: LabUnderTest, expected: Expected, seed: int, jobs: int, logs: Path) -> None:
        self.lab, self.expected, self.seed, self.logs = lab, expected, seed, logs
        self.random = random.Random(seed)
        self.hosts = [n.name for n in lab.lab.nodes if n.name != HOME]
        self.story: list[str] = []
        self.seen: Counter[str] = Counter()
        self._hit = set[int]()
        """Jobs, by their pids, whose host or one of whose helpers was killed."""
        self._no_locks = set[int]()
        self._harmed = set[int]()
        """Jobs whose CRIU was killed at home, or a placeholder in one of whose cells was."""
        self._got: dict[Surviving, tuple[int, float]] = {}
        """How far each job is, and since when."""
        self._unanswered: list[str] = []
        self._began: dict[Surviving, float] = {}
        self._daemon_back = 0.0
        """When the last restart of home's omdiscd ended; infinity during one."""
        self._numbers = itertools.count()
        self._over = threading.Event()
        for host in self.hosts:
            self._small_disk(host)
        # less often with many jobs, or checkpoints take all the CPU of a small machine
        self._options = {"safe": ("-q", "-A", f"{max(5, 2 * jobs // 3)}s"), "plain": ()}
        kinds = itertools.cycle((kind, shape) for shape in ("pipes", "terminal", "family") for kind in self._options)
        self.jobs = {self._start(kind, shape): (kind, shape) for kind, shape in itertools.islice(kinds, jobs)}

    def _start(self, kind: str, shape: str) -> Surviving:
        n = next(self._numbers)
        mib = 0 if n % 3 else 5  # enough to travel beside the images
        make = Family if shape == "family" else Surviving
        options = self._options[kind] or (("-q", "-b") if shape == "family" else ())  # so that its processes are born in a cell
        began = time.monotonic()
        job = make(self.lab, f"chaos-{self.seed}-{n}", *options, terminal=shape == "terminal", patience=1800, mib=mib)
        self._began[job] = began
        job.let_end()
        return job

    def go_on(self, seconds: float) -> None:
        """For so long, then until the last job has ended."""
        end = time.monotonic() + seconds
        chances = [random.Random(self.seed + 1 + n) for n in range(max(1, len(self.jobs) // 10))]
        movers = [threading.Thread(target=self._move_about, args=(chance,)) for chance in chances]
        for mover in movers:
            mover.start()
        with ThreadPoolExecutor(1) as beside:  # on a busy machine a look at many jobs takes minutes
            faults = beside.submit(self._faults)
            try:
                while time.monotonic() < end and not faults.done():
                    self.look(again=True)
            finally:
                self._over.set()
                for mover in movers:
                    mover.join()
            faults.result()
        while self.jobs:
            self.look(again=False)
        for host in self.hosts:
            self.lab.run(host, ["umount", WORK], check=True)

    # -- the jobs --------------------------------------------------------------------------------------------------------------

    def look(self, *, again: bool) -> None:
        """No job runs twice or has lost its lock; those that have ended did it as they should, and others begin in their place."""
        self._run_once()
        assert not self._unanswered, self.tell(f"orders had no answer: {self._unanswered}")
        for job, (kind, shape) in list(self.jobs.items()):
            if not job.over:
                self._gets_on(job)
                assert not self._lock_is_free(job), self.tell(f"the lock of {job.directory} is free")
                continue
            del self.jobs[job]
            self._got.pop(job, None)
            self._judge(job, kind)
            if again:
                self.jobs[self._start(kind, shape)] = kind, shape

    def _gets_on(self, job: Surviving) -> None:
        rounds, now = sum(map(self._rounds, job.directories)), time.monotonic()
        if job not in self._got or self._got[job][0] != rounds:
            self._got[job] = rounds, now
        assert now < self._got[job][1] + PATIENCE, self.tell(f"{job.directory} ({job.first_pid}) hangs after {rounds} rounds")

    def _run_once(self) -> None:
        """A frozen original does some steps, too, while a deputy is made of it; but not for long."""
        twice = {directory for job in list(self.jobs) for directory in job.directories}
        for _ in range(10):
            now = running(self.lab)
            if not (twice := {d for d in twice if len(now.get(d, ())) > 1}):
                return
        pytest.fail(self.tell("; ".join(f"{d} runs on {now[d]}" for d in twice)))

    def _lock_is_free(self, job: Surviving) -> bool:
        """Whether somebody else at home gets it, though the job runs, or will be started again."""
        if not self._rounds(job.directory) or job.first_pid in self._no_locks:
            return False
        with self.lab.path(HOME, f"{job.directory}/table").open() as f:
            try:
                fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
            fcntl.flock(f, fcntl.LOCK_UN)
        if job.first_pid in self._no_locks:  # its helper was killed between the first check and the probe
            return False
        if self._rounds(job.directory) in (0, ROUNDS):  # it had not taken it yet, perhaps once more, or had ended
            return False
        end, is_saved = time.monotonic() + PATIENCE, re.search(SAVED, self._agent_log(job.first_pid))
        while not job.over and not is_saved and time.monotonic() < end:  # it may just be lost
            time.sleep(0.1)
        return not job.over

    def _rounds(self, directory: str) -> int:
        log = self.lab.path(HOME, f"{directory}/log")
        try:
            return log.read_text().count("\n")
        except FileNotFoundError:  # not yet, or it is just being undone
            return 0

    def _judge(self, job: Surviving, kind: str) -> None:
        r = job.result
        assert r is not None, self.tell(f"{job.directory} ({kind}) has not ended")
        if self._began.pop(job) < self._daemon_back and r.returncode == 7 and "omdiscd is not running" in r.stdout + r.stderr:
            assert not self._rounds(job.directory), self.tell(f"{job.directory} ({kind}) was refused, but has run")
            self.seen["refused while omdiscd restarted"] += 1
            return
        self._keep(job, r.stdout)
        if job.first_pid in self._no_locks:
            r.stdout = re.sub(FREED_LOCKS, "", r.stdout)
        outputs, files = job.outcome(r, self.expected)
        for output, expected in outputs:
            wrong = next((x for x in zip(output.splitlines(), expected.splitlines(), strict=False) if x[0] != x[1]), output[-500:])
            is_prefix = expected.startswith(output.removesuffix("Killed\n"))
            assert is_prefix, self.tell(f"{job.directory} ({kind}) said something else, first {wrong!r}")
        label = f"{kind} family" if isinstance(job, Family) else kind
        logs = {pid: self._agent_log(pid) for pid in job.pids}
        pids = {*logs, *(int(pid) for log in logs.values() for pid in re.findall(SUCCESSOR, log))}
        if r.returncode == 0 and all(output == expected for output, expected in outputs):
            assert job.files() == files, self.tell(f"{job.directory} ({kind}) has left other files")
            self.seen[f"{label}: ended well"] += 1
        else:
            assert r.returncode or outputs[0][0] == outputs[0][1], self.tell(f"{job.directory} ({kind}) has lost output")
            self._judge_loss(job, kind, r, logs, pids)
            self.seen[f"{label}: lost" if kind == "plain" else f"{label}: lost before its first checkpoint"] += 1
        for marked in (self._hit, self._no_locks, self._harmed):
            marked -= pids  # another job may get them
        for pid in logs:
            with contextlib.suppress(FileNotFoundError):
                shutil.copy(self.lab.path(HOME, f"/run/mig/log/agent-{pid}.log"), self.logs)
        self.lab.run(HOME, f"rm -rf {job.directory} {job.directory}.* " + " ".join(f"/run/mig/log/*-{pid}.log" for pid in pids))

    def _agent_log(self, pid: int) -> str:
        file = self.lab.path(HOME, f"/run/mig/log/agent-{pid}.log")
        return file.read_text() if file.exists() else ""

    def _judge_loss(self, job: Surviving, kind: str, r: subprocess.CompletedProcess[str], logs: dict[int, str], pids: set[int]) -> None:
        """By its agents' logs: events are forgotten with each omdiscd, and after a thousand others."""
        lost = {pid: log for pid, log in logs.items() if "the guest is lost: " in log}
        whys = [why for log in lost.values() for why in re.findall("the guest is lost: .*", log)]
        what = f"{job.directory} ({kind}, {sorted(pids)}) ended with {r.returncode} {r.stderr[-500:]} {whys}"
        crashed = pids & self._harmed and (r.returncode - 128 in (signal.SIGTRAP, signal.SIGSEGV) or isinstance(job, Family))  # at home
        assert crashed or (lost and r.returncode in (0, 128 + signal.SIGKILL)), self.tell(f"{what}, not as one that is lost")
        assert pids & self._hit, self.tell(f"{what}, and nothing on which it depends was killed")
        for log in lost.values():
            usable = re.split(SUCCESSOR, log)[-1].partition(ROOT_EXIT)  # the root's checkpoints end with it
            assert usable[1] or not re.search(SAVED, usable[0]), self.tell(f"{what}, though it had a checkpoint")

    def _keep(self, job: Surviving, said: str) -> None:
        """What it leaves, for a failing test."""
        shutil.rmtree(self.logs / "job", ignore_errors=True)
        shutil.copytree(self.lab.path(HOME, job.directory), self.logs / "job", symlinks=True)
        (self.logs / "job" / "said").write_text(said)

    def tell(self, what: str) -> str:
        """For a failing test: what has happened, and where all logs are."""
        for node in self.lab.lab.nodes:
            if power.is_on(self.lab.lab, node):
                with contextlib.suppress(OSError, shutil.Error):
                    shutil.copytree(self.lab.path(node.name, "/run/mig/log"), self.logs / node.name, dirs_exist_ok=True)
                    shutil.copy(self.lab.path(node.name, "/run/moslab/omdiscd.log"), self.logs / node.name)
        with contextlib.suppress(MigError, OSError):
            (self.logs / "events").write_text("\n".join(map(str, self.lab.events(HOME))))
        (self.logs / "story").write_text("\n".join(self.story))
        return f"{what}\nseed {self.seed}, logs in {self.logs}\n" + "\n".join(self.story[-40:])

    # -- moves -----------------------------------------------------------------------------------------------------------------

    def _move_about(self, chance: random.Random) -> None:
        while not self._over.wait(chance.uniform(0, 1)):
            jobs = [j for j in list(self.jobs) if not j.over and self._rounds(j.directory)]
            if not jobs or not (pids := (job := chance.choice(jobs)).pids):
                continue
            pid, to = chance.choice([pids[0], *pids]), chance.choice([*self.hosts, "home"])
            self.seen["moves of a child or orphan that arrived"] += self._move(job.directory, pid, to) and pid != pids[0]

    def _move(self, directory: str, pid: int, to: str) -> bool:
        """Order a move, and return whether it has arrived."""
        asked = time.monotonic()
        try:
            self.lab.ask(HOME, "migrate", wait=PATIENCE, pid=pid, to=to)
            outcome = "arrived"
        except Lost as e:  # omdiscd is started anew; the agent moves it all the same
            outcome = str(e)
        except MigError as e:  # it is there, moves already, or has ended; its node is off
            outcome = "; ".join([e.message, *e.reasons])
        if time.monotonic() - asked >= PATIENCE:
            self._unanswered.append(f"{pid} to {to}: {outcome}")
        self.seen["moves that arrived" if outcome == "arrived" else "moves that did not"] += 1
        self._note(f"{directory.rpartition('-')[2]} ({pid}) to {to}: {outcome}")
        return outcome == "arrived"

    # -- faults ----------------------------------------------------------------------------------------------------------------

    def _note(self, what: str) -> None:
        self.story.append(f"{time.strftime('%T')} {what}")

    def _faults(self) -> None:
        while not self._over.wait(len(self.jobs) / 5):  # jobs must get to their next checkpoints
            self._fault()

    def _fault(self) -> None:
        faults = {self._power: 2, self._cut: 2, self._daemon: 2, self._helper: 4, self._login: 2, self._full: 1, self._nothing: 3}
        self.random.choices(list(faults), list(faults.values()))[0]()

    def _nothing(self) -> None:
        self._watch(self.random.uniform(0, 5))

    def _power(self) -> None:
        host = self.random.choice(self.hosts)
        self._note(f"power of {host}")
        self.seen["power"] += 1
        self._hit |= {h.guest for h in helpers(self.lab) if h.node == host}
        self.lab.kill(host)
        self._hit |= {int(g["pid"]) for g in self._guests() if g["where"] == host}  # who came just now
        self._watch(self.random.uniform(0, 12))
        self.lab.moslab("start", host)  # a busy pool may not see it as soon as this expects
        self._small_disk(host)

    def _guests(self) -> list[dict[str, Any]]:
        with contextlib.suppress(MigError, OSError):
            return self.lab.guests(HOME)
        return []

    def _watch(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self._run_once()
            time.sleep(0.3)

    def _cut(self) -> None:
        """For shorter or longer than the pool believes in it; nothing is lost by that."""
        host, seconds = self.random.choice([*self.hosts, HOME]), self.random.choice((3, 14))
        self._note(f"cut {host} for {seconds} s")
        self.seen["cut"] += 1
        self.lab.cut(host)
        self._watch(seconds)
        self.lab.heal(host)

    def _daemon(self) -> None:
        node = self.random.choice([*self.hosts, HOME])
        self._note(f"omdiscd of {node}")
        self.seen["omdiscd"] += 1
        if node == HOME:
            self._daemon_back = math.inf
        enter.start_daemon(self.lab.lab, self.lab.lab.node(node))
        self.lab.wait_for(lambda: self.lab.path(node, "/run/mig/control.sock").exists(), f"omdiscd of {node} serves")
        if node == HOME:
            self._daemon_back = time.monotonic()

    def _helper(self) -> None:
        """But no agent, with which even a job with checkpoints ends."""
        chance = random.Random(self.random.random())  # how much of it is used depends on who is there
        victim = kill_one(self.lab, chance, spare={"mig.agent.main"}, before=self._about_to_kill)
        self.seen["helper"] += 1
        self._note(f"killed {victim}")

    def _about_to_kill(self, victim: Helper) -> None:
        if victim.kind in {*FATAL, "mig.cell.checkpoint_keeper"}:
            self._hit.add(victim.guest)
        cell_at_home = victim.node == HOME and victim.kind in ("mig.cell.keeper", "mig-cell", "mig-foster")
        if victim.kind in ("mig.agent.fileserver", "criu") or cell_at_home:  # its locks may be free (docs/internals/states.md)
            self._no_locks.add(victim.guest)
        if (victim.node, victim.kind) == (HOME, "criu"):
            self._harmed.add(victim.guest)
        if victim.kind in ("mig-foster", "mig-stand-in"):  # in a part's cell that kills the process for which it stands
            self._hit.add(victim.guest)
            self._harmed.add(victim.guest)

    def _login(self) -> None:
        host = self.random.choice(self.hosts)
        self._note(f"login on {host}")
        self.seen["login"] += 1
        self.lab.run(host, ["su", "-", "ann", "-c", f"sleep {self.random.uniform(1, 8)}"])

    def _full(self) -> None:
        host = self.random.choice(self.hosts)
        self._note(f"full disk of {host}")
        self.seen["full"] += 1
        self.lab.run(host, f"cat /dev/zero > {WORK}/full; sleep {self.random.uniform(0, 5)}; rm {WORK}/full")

    def _small_disk(self, host: str) -> None:
        """For images of moves only, so that it can be filled; nobody has been there yet."""
        self.lab.run(host, f"mount -t tmpfs -o size=200M none {WORK}", check=True)
