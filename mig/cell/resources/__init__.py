"""What a running guest shares with its home, apart from files: pipes, terminals, Unix services, the network and its ports.

Start with ``proxies.py``, the keeper's end of each external (a pipe, socket or terminal whose other end is at home). ``services.py``
connects the guest to Unix sockets at home, and ``network.py`` to home's network. ``callers.py`` and ``mmap_conflict.py`` answer the
queries of home's file server about the guest.
"""
