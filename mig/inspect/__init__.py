"""Inspect a process tree before a move: collect its facts, and find every obstacle that prevents moving it.

Start with :func:`mig.inspect.facts.gather`. It reads each process (``process.py``) and the outside processes that share something with
the tree (``outside_holders.py``) into a plain snapshot (``snapshot.py``). ``reasons.py`` judges that snapshot without I/O, using the
rules in ``against/``. ``backlog.py``, ``faulted.py`` and ``device_users.py`` are cheap checks that also run on the frozen tree.
"""
