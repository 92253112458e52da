"""The host's side of the file system: the FUSE mount, and the processes (pumps) that forward its messages to home.

Start with :mod:`.mount`.  :mod:`.pump` forwards messages, and :mod:`.prefetch` warms the kernel's caches before a guest arrives.
"""
