"""The load-balancing model: what work costs on a node, whether a move is worthwhile, and the policies that suggest moves. No I/O.

A node's *price* is the delay that its processes suffer, plus a term for memory pressure. A move *pays* if it lowers the sum of prices,
over the process's expected remaining life, by more than the move costs. A *policy* suggests moves; the *manager* checks each against the
target's live state. omdiscd and the simulator run the same code.

Read ``price.py`` first, then ``judge.py`` and ``manager.py``. To write a policy plug-in, start with ``policies/base.py``. Plug-ins
import the names in this package, so they must stay stable.
"""
