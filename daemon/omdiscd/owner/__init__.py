"""The owner's control over a machine: when the node leaves the pool, when it blocks guests, and how much CPU guests get.

Read ``owner.py`` first: it feeds what ``presence.py`` observes to the state machine in :mod:`mig.adaptive.membership`. ``blocks.py``
combines the reasons to refuse guests, ``admin_orders.py`` handles block and expel, ``guest_share.py`` sets the guests' CPU weight, and
``shutdown.py`` drains the node before it powers off.
"""
