"""Authentication and encryption between nodes: cluster keys, node certificates and TLS connections.

The cluster key (``keys.py``) defines pool membership and seals gossip. Gossip distributes each node's certificate fingerprint
(``store.py``) and address (``addresses.py``). Every TCP connection uses TLS 1.3 with both certificates pinned: read ``links.py`` first,
which hands connections to the relay process (``relay_control.py``, ``mig/relay``). ``direct.py`` runs TLS in-process for bulk transfers.
``invitation.py`` has the tokens with which a new machine obtains the cluster key.
"""
