"""The deputy: the tiny program that a migrated process becomes at home, so that its PID, parent, terminal and descriptors stay in place.

The deputy reports signals to the home agent, and stops and exits when its guest does. Start with ``convert.py``, which turns a process
into its deputy by ptrace, then read ``deputy.c`` and its protocol in ``link.py``. ``helper.py`` runs a conversion in a separate process,
and ``repair.py`` recovers if that process dies.

The other modules use ptrace on frozen processes for related jobs: restarting interrupted system calls (``restart_syscalls.py``),
completing short writes (``short_writes.py``, ``short_copies.py``), taking pending signals (``pending_signals.py``), and handing over
locks (``release_locks.py``, ``own_flock.py``).
"""
