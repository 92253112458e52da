"""The relay: an unprivileged C program that terminates TLS for all connections of one owner process.

The owner (an agent, keeper or helper) drives it through :mod:`mig.trust.links`. Read ``commands.c`` and the event loop in ``relay.c``
first, with ``relay.h`` for the state of a connection. ``transfer.c`` moves a connection's data, ``stream.c`` wraps OpenSSL, ``resume.c``
and ``reconnect.c`` resume connections over a new TCP connection, ``offload.c`` and ``pipe_thread.c`` copy the data of a busy pipe,
``tunnel.c`` and ``tunnel_out.c`` carry a guest's IP packets, ``busy_poll.c`` lowers their latency, ``fuse.c`` and ``cache.c`` answer some
FUSE requests without asking home, ``behind.c`` and its parts (``behind.h``) answer others before home has executed them, and ``confine.c``
drops privileges.
"""
