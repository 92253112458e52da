"""The destination's side of a memory transfer: it stores early pages, installs them in the guest, and serves the guest's page faults.

Read ``pager.py`` first for the main loop, then ``guest_spaces.py`` for how it follows munmap, mremap and fork. ``store.py`` holds
pre-copied pages. A crash of the pager loses nothing: *fd holders* (``fd_holder.py``) keep its descriptors open, ``eventlog.py``
preserves its state, and the keeper starts a replacement (``link.py``).
"""
