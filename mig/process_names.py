"""The names under which helper processes appear in ``ps`` and ``top``, which would otherwise all be ``python``."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import NoReturn

from mig.kernel import libc

NAMES = {
    "omdiscd.balance.exec_watch": "mig-exec-watch",
    "omdiscd.guests.forkserver": "mig-forkserver",
    "omdiscd.guests.holder": "mig-exec-holder",
    "omtools.metrics.exporter": "mig-exporter",
    "mig.agent.main": "mig-agent",
    "mig.agent.fileserver": "mig-fileserver",
    "mig.cell.keeper": "mig-keeper",
    "mig.cell.checkpoint_keeper": "mig-keeper",
    "mig.criu.dump_helper": "mig-dump",
    "mig.deputy.convert_main": "mig-convert",
    "mig.deputy.release_locks": "mig-unlock",
    "mig.guard.send_checkpoint": "mig-replicate",
    "mig.guard.receive_checkpoint": "mig-replicate",
    "mig.guard.send_results": "mig-results",
    "mig.guard.fetch_results": "mig-results",
    "mig.inspect.sandbox": "mig-inspect",
    "mig.memory.inject": "mig-inject",
    "mig.memory.pager_main": "mig-pager",
    "mig.memory.source_main": "mig-page-source",
}
"""Maps each helper's module to its command name, which the kernel limits to 15 bytes."""
STANDBY = "mig-standby"
"""The name of a helper that waits for its next guest."""
PLACEHOLDER = "mig-recover/pid"
"""The name of the process that holds a job's PID from ``mosctl recover`` until it is the job's deputy. No exec gives a name a slash."""


def apply(module: str) -> None:
    """Give this process the command name of the helper ``module``."""
    if module in NAMES:
        libc.set_name(NAMES[module])


def run_main(main: Callable[[], int | None]) -> NoReturn:
    """Name a helper that was started by ``python -m``, run its ``main`` and exit with the result."""
    spec = sys.modules["__main__"].__spec__
    apply(spec.name if spec else "")
    sys.exit(main())
