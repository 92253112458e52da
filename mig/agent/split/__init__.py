"""Home's side of a split, in which a child of a guest becomes a guest of its own, a *part*; the keeper's side is :mod:`mig.cell.split`.

The child's deputy becomes the part's deputy, and gets an agent of its own. In the parent's cell a *reverse deputy* keeps the child's PID.
Everything between the two goes through home, so neither depends on the other's host.

``parts.py`` runs in the agent of the guest that is split, and ``relay.py`` serves one reverse deputy there. ``parent.py`` and
``relatives.py`` run in the part's agent.
"""
