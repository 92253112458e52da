"""Starting and tracking the helpers that serve guests: agents at home and keepers on hosts.

Helpers are separate processes that outlive omdiscd. Read ``registry.py`` first: it finds them by their sockets and tracks their state.
``spawn.py`` starts them, normally through ``forkserver.py``. ``holder.py`` freezes a new job at its exec. ``recovery.py`` and
``verdicts.py`` clean up after helpers that died during a move.
"""
