"""``moslab``: a pool of virtual nodes on one machine, for trying the system out and for tests.

A *lab* is a set of containers on a private bridge. Each node has its own namespaces, an overlay of the machine's root file system, a CPU
quota and an omdiscd. Read ``lab.py`` for the data model, then ``power.py`` for the life cycle. ``container.py`` builds a node,
``init.py`` is its PID 1, and ``enter.py`` runs commands in it.
"""
