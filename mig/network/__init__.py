"""A guest keeps its home's network: its cell has home's addresses, and a tunnel carries its IP packets to and from home.

At home, nftables rules divert the guest's incoming packets into a netfilter queue, which the relay reads into the tunnel. While the
guest moves nobody reads the queue, so packets wait instead of being lost. Outgoing packets leave home through raw sockets. Home *keeps*
(reserves) each port that the guest has bound with a placeholder socket, and *leases* it ephemeral ports. The *gate* is the set of ports
at which new connections wait during a move.

Where to start:

* ``lent.py``: home's side during a stay, and ``home.py``: during a move.
* ``rules.py``: which packets are the guest's; ``wiring.py``: queues and tunnels.
* ``cell.py`` and ``cell_rules.py``: the cell's network namespace; ``interfaces.py`` and ``main_table.py``: what it shows of home's.
* ``ports.py``, ``lease.py`` and ``guest_ports.py``: reserved and leased ports.
* ``sockets.py``, ``plain.py`` and ``socket_state.py``: saving and restoring sockets beside CRIU.
"""
