"""The transfer of a process's memory outside CRIU's images: pre-copy, post-copy and incremental checkpoints.

Large private mappings are hidden from CRIU's dump. At the source, the *page source* helper (``source_main.py``, ``source/``) sends them:
in pre-copy rounds with dirty page tracking before the freeze, then on demand and in the background after the resume. At the destination,
the *pager* helper (``pager_main.py``, ``pager/``) keeps early pages in a *page store* and serves the guest's faults through userfaultfd.
A *fingerprint* is a keyed hash that shows whether the receiver already has a page's contents.

Read ``modes.py`` first for the choice of a transfer mode, then ``source/lazy_memory.py`` for the steps of a move. ``frames.py`` is the
wire format, ``ranges.py`` tracks missing pages, and ``checkpoint_pages.py`` stores a checkpoint's memory on disk.
"""
