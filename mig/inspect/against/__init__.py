"""The rules for what prevents a move, one module per subject.

Each module has a ``KINDS`` table with the messages for the user, and functions that yield the obstacles found in a snapshot. Read
``obstacle.py`` first for the two types; :mod:`mig.inspect.reasons` calls the rules.
"""
