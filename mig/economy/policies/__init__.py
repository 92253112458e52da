"""The registry of load-balancing policies: the built-in ones, and plug-ins declared as entry points of the group :data:`GROUP`.

Read ``base.py`` for the interface and ``economy.py`` for the default policy; ``roundrobin.py`` is the shortest example.
"""

from __future__ import annotations

from mig.economy.policies.base import Policy, Situation, Suggestion
from mig.economy.policies.economy import Economy
from mig.economy.policies.epvm import EPvm
from mig.economy.policies.mosix import Mosix
from mig.economy.policies.none import Stay
from mig.economy.policies.roundrobin import RoundRobin

__all__ = ["BUILT_IN", "GROUP", "Policy", "Situation", "Suggestion", "make", "names"]

GROUP = "openmosix.policies"
BUILT_IN: dict[str, type[Policy]] = {"economy": Economy, "mosix": Mosix, "epvm": EPvm, "roundrobin": RoundRobin, "none": Stay}
"""The built-in policies by name, found without scanning installed packages. pyproject.toml also declares them as entry points."""


def names() -> list[str]:
    """Return the names of all policies that the configuration may select."""
    from importlib import metadata  # it takes longer to import than all of ours

    return sorted({*BUILT_IN, *(e.name for e in metadata.entry_points(group=GROUP))})


def make(name: str) -> Policy:
    """Instantiate the policy ``name``. Raises ``LookupError`` if it is unknown, or ``TypeError`` if its entry point is not a
    :class:`Policy`.
    """
    if kind := BUILT_IN.get(name):
        return kind()
    from importlib import metadata

    for e in metadata.entry_points(group=GROUP):
        if e.name == name:
            policy = e.load()()
            if not isinstance(policy, Policy):
                raise TypeError(f"the entry point {name} of {GROUP} makes a {type(policy).__name__}, not a Policy")
            return policy
    raise LookupError(f"there is no policy {name!r}; known: {', '.join(names())}")
