"""What a guest uses at home while it runs elsewhere: files, pipes, terminal, unix services and network.

Read ``resources.py`` first: it owns them and answers the keepers' requests. An *external* is a pipe, terminal or socket that the guest
shares with processes at home (``externals.py``). ``fileserver_link.py`` sends orders to the file server, and ``mmap_conflict.py``
answers its queries. ``home_request.py`` tells each new cell how to reach all of this.
"""
