"""The faults of :mod:`tests.support.faults.chaos`, while the workers of a process pool move."""

from __future__ import annotations

import itertools
import random
import re
import signal
import threading
import time
from pathlib import Path

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.chaos import Chaos
from tests.support.lab.pools import Pool

_FAULTS_PER_POOL = 3


class PoolChaos(Chaos):
    """Runs one pool after another. Each must give exact results, unless a worker was lost with its host or a helper."""

    def __init__(self, lab: LabUnderTest, seed: int, logs: Path) -> None:
        super().__init__(lab, ("", {}), seed, 0, logs)

    def run_pools(self, seconds: float) -> None:
        """Start pools for so long."""
        end = time.monotonic() + seconds
        for kind in itertools.cycle(("pool-fork", "executor-spawn", "joblib")):
            self._run_pool(Pool(self.lab, kind))
            if time.monotonic() > end:
                break
        self.go_on(0)

    def _run_pool(self, pool: Pool) -> None:
        done = threading.Event()
        mover = threading.Thread(target=self._move_workers, args=(pool, random.Random(self.random.random()), done))
        mover.start()
        try:
            self.lab.wait_for(lambda: any(g["where"] != HOME for g in self._guests()), "a worker has left")
            for _ in range(_FAULTS_PER_POOL):
                self._fault()
        finally:
            done.set()
            mover.join()
        assert not self._unanswered, self.tell(f"orders had no answer: {self._unanswered}")
        self.lab.path(HOME, f"{pool.directory}/enough").touch()
        self.lab.wait_for(lambda: self._lost(pool) or not self.lab.alive(HOME, pool.shell), "the pool exits, or has lost a worker")
        if lost := self._lost(pool):
            assert lost <= self._hit, self.tell(f"workers {lost} were lost, and nothing on which they depend was killed")
            self.lab.run(HOME, f"kill -{signal.SIGKILL:d} -- -{pool.shell}")  # Pool would wait forever
            assert not re.search(r"^[1-9]\d* wrong", said := pool.wait(), re.M), self.tell(f"a pool that has lost a worker said {said}")
            self.seen["pools that lost a worker"] += 1
        else:
            assert pool.wait() == "0 wrong, each once: True\nstatus 0\n", self.tell(pool.wait())
            self.seen["pools that ended well"] += 1
        self.lab.wait_for(lambda: not self._guests(), "its workers are gone")

    def _lost(self, pool: Pool) -> set[int]:
        return {pid for pid in pool.workers if "the guest is lost: " in self._agent_log(pid)}

    def _move_workers(self, pool: Pool, chance: random.Random, done: threading.Event) -> None:
        while not done.wait(chance.uniform(0, 1)):
            self._move(pool.directory, chance.choice(pool.workers), chance.choice([*self.hosts, "home"]))
