"""omdiscd's servers: the control socket for local commands, and the TCP listener for other nodes.

For commands, read ``control.py`` (dispatch) and then ``ops.py`` (the main handlers). ``checkpoints.py``, ``owner_ops.py``,
``settings.py`` and ``invitations.py`` have more handlers; each checks its caller's permission. ``gate.py`` identifies callers and
enforces the quotas of ``limits.py``. For requests from other nodes, read ``peers.py``.
"""
