"""Moves as omdiscd sees them: which process is meant, where it may go, whether the target admits it, and which agent carries it out.

Read ``mover.py`` first: every move passes through it. ``targets.py`` queries other nodes, and ``admission.py`` and ``reservations.py``
answer for this one. ``orders.py`` and ``home_orders.py`` route an order to the guest's agent. ``jobs.py`` tracks the jobs of ``mosrun``.
``evict.py`` drains a node, and ``stored.py`` resumes guests that were stored on disk for lack of memory.
"""
