"""Service addresses: one IP address for a service that runs on several nodes, with direct server return.

keepalived elects the *front*, the node that answers ARP for the address. The front forwards each connection by its MAC address to a node
on which the service listens, and that node answers the client directly. No connection table is replicated: a packet of a connection that
the front does not know is *flooded* to all nodes, and the one that has the connection *claims* it.

Read ``rules.py`` first for the packet path, then ``director.py``, the loop of one service. ``plan.py`` decides without I/O;
``attachment.py``, ``nftables.py`` and ``sockets.py`` are the adapters; ``manager.py`` follows the configuration and answers requests.
"""
