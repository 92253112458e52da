"""Failover for a job's home: a *guard* is another node that can take over home's role (``mosrun --guard``).

Home replicates each checkpoint, with the files that the job uses, to the guard.  The nodes that the pool had when the guard was chosen
are the *witnesses*; a quorum of them decides whether home or the guard may run the job.

Start with :mod:`.quorum` for the protocol and :mod:`.state` for what is stored.  :mod:`.replicate` and :mod:`.files` keep the replica
current, :mod:`.takeover` activates it, and :mod:`.failback` handles home's return.  The ``send_*`` and ``*_results`` modules and
:mod:`.receive_checkpoint` are helper processes; :mod:`omdiscd.failover` drives all this.
"""
