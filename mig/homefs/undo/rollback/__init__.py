"""Rollback of home's files to a checkpoint mark, from the undo log alone.

Start with :mod:`.restore`.  It builds a :mod:`.history` from the log, checks for :mod:`.conflicts` and undoes the :mod:`.steps`,
recording its :mod:`.progress`.  After a power failure :mod:`.crash_repair` runs first.
"""
