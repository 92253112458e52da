"""The end of a guest, and of its agent.

Read ``terminator.py`` first: it has the steps for an exit, a loss and a kill. ``root_exit.py`` handles a root that exits before the
guest's other processes. ``exit_report.py`` decides the exit status and the warnings that the user sees, and ``after_takeover.py`` those of
a job that has ended on its guard. ``idle_exit.py`` ends an agent whose process never leaves home.
"""
