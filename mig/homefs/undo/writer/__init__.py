"""The writer of the undo log, which runs inside the file server and logs each change ahead of executing it.

Start with :mod:`.requests`, which wraps the FUSE handlers and calls :mod:`.log`; :mod:`.generation` writes the files.  :mod:`.durable`,
:mod:`.write_ordering` and :mod:`.other_writers` make the log usable after a power failure.
"""
