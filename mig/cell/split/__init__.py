"""The keeper's side of a split, in which a child of a guest becomes a guest of its own; home's side is :mod:`mig.agent.split`.

``survey.py`` inspects the child's subtree and what it shares with the rest. ``source.py`` moves it by the usual steps, and leaves a
*reverse deputy* (``mig/deputy/reverse.c``) in its place.
"""
