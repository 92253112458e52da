"""The undo log: it records what a guest changes in home's files, so that they can be rolled back when the guest restarts from a
checkpoint.

Start with :mod:`.records` for the format on disk.  :mod:`.writer` logs each change before it happens, :mod:`.rollback` undoes changes,
and :mod:`.old_contents` reads files as of a checkpoint while the guest keeps running.

* A *mark* (checkpoint mark) is the position of a checkpoint in the log.
* A *generation* is the part of the log from one mark to the next.
* A *slot* is a file's index within a generation, under which the state after the guest's last change is stored.
* A *conflict* is a change by another process that a rollback would destroy.  A conflict prevents the whole rollback.
* A mark is *durable* once everything that the guest changed before it is on disk.
"""
