"""The adaptive pool: a machine accepts guests only while its owner does not need it. This package decides and parses; it does no I/O.

Read ``membership.py`` first: it is the state machine. ``rules.py`` has the owner's settings, and ``sessions.py`` parses and merges login
records. :mod:`omdiscd.owner` supplies the observations and carries out the instructions.
"""
