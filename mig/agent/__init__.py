"""The home agent: the process at home that serves one guest, from its first move to its end.

The agent coordinates the guest's moves, forwards signals between its deputy and its keeper, holds home's ends of its pipes, terminal and
network, runs its file server, and takes its checkpoints. An *epoch* is one stay of the guest in one cell.

Read ``lifecycle.py`` first: the guest's states, as a pure state machine. ``agent.py`` then connects the parts:

* ``guest.py``: the state that all parts share; ``keepers.py``, ``listener.py``, ``keeper_link.py``: connections to keepers
* ``deputy_handle.py``, ``deputy_link.py``, ``signals.py``: the deputy and its signals
* ``move/``: migration; ``recovery/``: checkpoints, restart and failover; ``termination/``: the guest's end
* ``resources/``: what the guest uses at home; ``fileserver.py``: the file server's process
* ``cleanup.py``: removal of what killed agents and keepers have left, called by omdiscd
"""
