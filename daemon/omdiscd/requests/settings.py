"""Control requests for openMosix's runtime settings: the node's speed, its switches, and the nodes on which a process may run."""

from __future__ import annotations

import asyncio

from mig.config import Config
from mig.errors import BadInput, NotPermitted
from mig.kernel import procfs
from mig.messages import control as c
from mig.messages import node_control
from omdiscd.balance.switches import WORDS, Switches
from omdiscd.events import Events
from omdiscd.load import resources
from omdiscd.load.sampler import Sampler
from omdiscd.moves.job_table import Job
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover
from omdiscd.requests.control import Call, Handler

FASTEST = 1000.0
"""Highest speed that is accepted, relative to the reference CPU. A greater value is taken for a typo."""


class SettingsOperations:
    """The handlers for ``mosctl setspeed``, ``mosctl mask`` and the switches."""

    def __init__(self, config: Config, sampler: Sampler, switches: Switches, jobs: Jobs, mover: Mover, events: Events) -> None:
        self.config, self.sampler, self.switches, self.jobs, self.mover, self.events = config, sampler, switches, jobs, mover, events
        if switches.speed:
            sampler.info.speed = switches.speed
        sampler.quiet = switches.quiet

    def table(self) -> dict[str, Handler]:
        """Return the handlers by op name."""
        return {"setspeed": self.setspeed, "switch": self.switch, "mask": self.mask}

    async def setspeed(self, call: Call) -> node_control.Speed:
        """Override this node's speed, relative to the reference CPU, until the next reboot. 0 restores the configured or measured speed."""
        _only_root(call, "set the speed of this node")
        speed = call.read(node_control.SetSpeed).speed
        if not 0 <= speed <= FASTEST:
            raise BadInput(f"speed {speed:g} makes no sense: it must be 0 to {FASTEST:g}", hint="1.0 is a standard CPU; 0 measures it")
        self.switches.speed = speed
        self.switches.save()
        info = self.sampler.info
        info.speed = speed or self.config.speed or await asyncio.to_thread(resources.speed)
        self.sampler.publish()
        self.events.add("setspeed", home=info.name, outcome=f"{info.speed:g}")
        return {"speed": info.speed}

    async def switch(self, call: Call) -> node_control.Switched:
        """Turn one of the switches in :data:`omdiscd.balance.switches.WORDS` on or off."""
        m = call.read(node_control.Switch)
        name, on = m.name, m.on
        if name not in WORDS:
            raise BadInput(f"{name!r} is not a switch; known: {', '.join(WORDS)}")
        _only_root(call, f"turn {name} {'on' if on else 'off'}")
        setattr(self.switches, name, on)
        self.switches.save()
        self.sampler.quiet = self.switches.quiet
        self.events.add("switch", home=self.sampler.info.name, outcome=f"{name} {'on' if on else 'off'}")
        return {"switches": self.switches.on()}

    async def mask(self, call: Call) -> c.Masked:
        """Restrict a process to the given nodes; an empty list allows all. A manual move home is always allowed."""
        m = call.read(c.Mask)
        s = self.mover.subject(m.pid)
        self.mover.permit(s, call.caller.uid)
        if s.home != self.sampler.info.name:
            raise BadInput(f"process {s.pid} ({s.comm}) belongs to {s.home}", hint=f"type it there: mosctl mask {s.home_pid} …")
        names = [self.mover.targets.find(str(n)).name for n in m.nodes]
        job = self.jobs.table.get(s.home_pid) or Job(s.home_pid, procfs.stat(s.home_pid).start, s.uids[0], s.comm)
        job.nodes = names
        self.jobs.register(job)
        return {"pid": s.pid, "nodes": names}


def _only_root(call: Call, what: str) -> None:
    if call.caller.uid != 0:
        raise NotPermitted(f"only root may {what}")
