"""The host's side of a guest: the cell, which is the namespaces and cgroups that the guest runs in, and the keeper process that owns it.

omdiscd starts one keeper for each move to its node. The keeper is the destination of that move, relays between the guest and its home
agent while the guest runs, and is the source of the guest's next move and of its checkpoints.

Start with ``keeper.py``, the keeper's main loop. Then read:

* ``destination.py`` for how a guest is restored, ``running.py`` for how it is followed, and ``host_source.py`` for how it leaves.
* ``reporting.py`` for its statistics and warnings.
* ``checkpoint.py`` for taking incremental checkpoints, and ``checkpoint_keeper.py`` for restarting from one.
* ``lease.py`` for the fencing that keeps two copies of a guest from running.
* ``stored.py`` for a guest that waits on disk because no node has capacity for it.
* ``namespaces/`` for the cell itself, ``restore/`` for what CRIU does not restore, ``resources/`` for pipes, sockets and the network.
"""
