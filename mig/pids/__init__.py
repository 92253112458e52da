"""Keeps the PIDs of a home and of all its guests distinct, without making any fork wait.

Guests share home's files and host name, so two processes with one PID would overwrite each other's ``tmp.$$``. Each cell therefore
allocates from a *PID range* that home has reserved for it. A kernel allocates the first free PID after its *cursor*
(``kernel.ns_last_pid``), so each side only has to steer its cursor: the cell's init keeps it inside the range
(``mig/cell/namespaces/program.c``), and one agent at home keeps it away from all ranges.

``ranges.py`` has home's decisions, ``registry.py`` the reservations that the agents of a node share.
"""
