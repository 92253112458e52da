"""The source's side of a migration (a move), shared by the home agent and a host's keeper.

A move is a sequence of undoable steps followed by a commit. Before the commit any failure rolls back; after it the process runs only at
the destination, unless the destination confirms that it aborted. So at most one copy ever runs.

Start with ``machine.py``, the state machine without I/O. ``runner.py`` executes its instructions, ``source.py`` implements the steps
that all sources share, ``freezer.py`` chooses the moment of the freeze, ``peer.py`` talks to the destination, and ``journal.py`` makes the
outcome recoverable after a crash. The destination's side is :mod:`mig.cell.destination`.
"""
