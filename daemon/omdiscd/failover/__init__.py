"""Failover: restarting jobs from their checkpoints after a reboot, the death of an agent, or the loss of their home.

A job's guard holds a replica of its checkpoints. Home runs the job only under a lease (a permit), which the guard and the other nodes
(the witnesses) renew. When home is lost, the guard makes a claim, and takes the job over once a quorum has promised not to renew that
lease.

Read ``guards.py`` first, for the guard's and the witnesses' side; the rules are in :mod:`mig.guard.quorum`. ``restart.py`` restarts a
job locally, ``results.py`` brings the results of a failed-over job home, and ``failback.py`` hands a running job back to its home.
"""
