"""Automatic moves: which process would run better on another node, and where a new job starts.

The decisions are made by :mod:`mig.economy`, without I/O; this package supplies the measurements and carries the decisions out. Read
``balancer.py`` first. ``candidates.py`` selects the processes that may move, ``forecasts.py`` predicts their I/O and lifetime,
``starts.py`` places new jobs, ``shares.py`` weights jobs by age, and ``switches.py`` holds the administrator's overrides.
"""
