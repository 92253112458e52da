"""The keeper's side of a guest's child processes; home's side is :mod:`mig.agent.children`.

``reporter.py`` is the way in: it renews the cell's PID range, and reports the results of the process scan (``scan.py``) to home.
``signals.py`` decides which processes get a signal that a deputy has received, and ``held_pipes.py`` hides the order of
its delivery. ``pid_barrier.py`` reports a young child early if the guest tells its PID.
"""
