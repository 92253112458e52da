"""Pool membership, failure detection and load gossip (SWIM with Lifeguard), as pure state machines.

Datagrams and time go in; datagrams and state changes come out. Nothing here opens a socket, reads a clock or has its own randomness, so
the daemon and the simulator (``omdev.poolsim``) run the same code.

A *record* is the rarely changing description of a node, a *sample* its current load, a *rumour* a change of its state, and its
*incarnation* the version that orders records and rumours. To *knock* is to test by TCP whether a silent node's kernel still responds.

Read ``pool.py`` first, which is one node's whole view, then ``members.py`` for the state transitions. The other modules:

* ``timing``: every interval with its reason.
* ``message`` and ``wire``: the contents of a datagram, and their versioned, append-only encoding.
* ``table``: what is known of each node, stored in columns.
* ``probes`` and ``suspicion``: the failure detector, and the timeout of a suspect.
* ``rumors``, ``urgent``, ``loads`` and ``wanted``: what to send next.
* ``repair``: anti-entropy, which recovers lost rumours.
"""
