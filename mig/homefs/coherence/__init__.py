"""Cache coherence between home and the guest's hosts: what a host may cache, and when home invalidates it.

For file contents start with :mod:`.contents`; its state is in :mod:`.file_state`, and :mod:`.mappings` covers mmap(2).  For directory
entries and attributes start with :mod:`.dir_watch`.  :mod:`.invalidate` sends the invalidations of both.
"""
