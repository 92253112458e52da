"""Checkpoints at the home agent: taking them, restarting from them, and failover to a guard.

docs/internals/checkpoint.md follows one checkpoint and its recovery. Read ``supervisor.py`` first: it decides when to checkpoint, and
drives a restart. ``checkpoints.py`` takes and stores them, ``restarter.py`` rolls back to one, ``job_files.py`` checks the job's input
files, and ``stored_keeper.py`` turns a checkpoint into a stored guest. ``lease_server.py`` fences the old copy, ``guard_link.py``
replicates to the guard and asks for its permit, and ``restart_source.py`` makes a new deputy after home has rebooted.
"""
