"""The home agent's side of migration.

Read ``coordinator.py`` first: it carries out a move order (``order.py``). In the first move the agent is the source
(``home_source.py``), and holds the original's memory until the guest has it (``held_memory.py``). In a later move, a *hop*, the keeper
is the source, and the agent waits for it (``hop_watch.py``). ``crash_recovery.py`` resolves a first move whose agent has died.
"""
