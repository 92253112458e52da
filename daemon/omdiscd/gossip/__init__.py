"""Pool membership: the gossip state machine of :mod:`mig.pool` on real sockets.

Read ``discovery.py`` first. ``seal.py`` encrypts datagrams and rejects replays, ``sockets.py`` has the UDP and multicast sockets,
``netwatch.py`` follows changes of address and interface, ``node_id.py`` keeps the node's identity, and ``reach.py`` diagnoses
connectivity for ``mosctl doctor``.
"""
