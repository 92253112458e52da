"""A kernel object in a small program each: it is set up, moved, and looked at again at each stop.

Run one in a node: ``python3 -S tests/guests/objects timers.alarm``.  It says "ready", then answers each line on its input with "right" or
what is wrong; the end of the input is its own.  ``python -m tests.support.lab.round_trip`` moves them.
"""
