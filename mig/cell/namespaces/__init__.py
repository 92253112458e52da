"""The cell itself: its namespaces, mounts and terminal, and the placeholder processes that give the guest the ancestors it has at home.

Start with ``cell.py``, the keeper's handle on a cell. ``init.py`` builds the cell from inside as its PID 1, following the plan of
``ancestors.py``. ``parent.py`` drives CRIU's restore and reports the guest's stops and exit. For a start by exec, ``create.py`` and
``launch.py`` take their places.
"""
