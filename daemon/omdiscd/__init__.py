"""The node daemon: it finds the other nodes, measures load, decides on moves, and starts the helpers that carry them out.

omdiscd never moves a process itself. Agents and keepers do, as separate processes that outlive it, so it can be restarted at any time.

* ``gossip``: pool membership over authenticated UDP.
* ``load``: this node's processes, load, memory and capabilities.
* ``requests``: the control socket for commands, and the TCP listener for other nodes.
* ``moves``: target selection, admission, reservations, jobs and eviction.
* ``balance``: automatic moves, and the placement of new jobs.
* ``guests``: starting and tracking agents and keepers.
* ``failover``: restart from checkpoints, guards and their quorum.
* ``owner``: leaving the pool while the machine's owner needs it.
* ``metrics``: counters for Prometheus, and the exporter's supervisor.

Read ``app.py`` first: it bindings the components together. To follow a move, read ``requests/ops.py``, then ``moves/mover.py``.
"""
