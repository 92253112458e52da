"""Decides from when on a child deputy is expected to report the signals for its process group.

The keeper takes a signal for a group's if all *covered* deputies of that group report it (:mod:`mig.cell.children.signals`). One that has
joined the group after the kill(2) never does. So it counts only once no earlier signal is on its way.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable

from mig.agent.children.signal_clock import has_reported
from mig.agent.deputy_link import DeputyLink


def may_join(members: Iterable[DeputyLink], has_unsent_signals: Callable[[], bool]) -> bool:
    """Return whether a deputy that is in a group by now may be covered. ``members`` are those that are covered already.

    A signal to the group has reached all of them, so one is enough as a witness. The report of a single member proves nothing anyway.
    """
    first = list(itertools.islice(members, 2))
    return len(first) < 2 or (has_reported(first[0], {}) and not has_unsent_signals())
