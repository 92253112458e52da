"""Home's side of a guest's child processes; the keeper's side is :mod:`mig.cell.children`.

The keeper's process scan reports each child that lives for a while, and home gives it a *child deputy*: an idle process with the child's
PID, parent, process group, session, name and arguments, which forwards the signals that it receives. No fork of the guest waits for that.

``children.py`` is the way in. ``deputies.py`` makes the deputies match the latest scan, ``spawn.py`` creates one, ``originals.py`` covers
the time until the originals of a first move are gone, and ``reservations.py`` holds the guest's PIDs (:mod:`mig.pids`).
``group_monitor.py`` detects signals to the group of a sandboxed guest. ``signal_gap.py`` and ``missed_children.py`` detect the calls at
home that find no deputy.
"""
