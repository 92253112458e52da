"""The source's side of a memory transfer: it tracks dirty pages, chooses the order of pages, and sends them.

Read ``carrier.py`` first for the interface that a move uses, and ``lazy_memory.py`` for its implementation, which drives the page source
helper (``page_source.py``). Inside that helper:

* Pre-copy: ``precopy_rounds.py`` runs the rounds, ``dirty_pages.py`` and ``compare_tracker.py`` find dirty pages, and
  ``fingerprints.py`` remembers what the destination's page store has.
* Post-copy: ``push_order.py`` orders the remaining pages, and ``pusher.py`` sends them.
* Checkpoints: ``final_copy.py`` copies the last dirty pages during the pause, and ``on_disk.py`` serves a restart.
"""
