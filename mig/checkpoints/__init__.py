"""Checkpoints of guests on home's disk, from which a job restarts when its host or its home has failed.

A checkpoint consists of CRIU's images, the guest's memory, and a *mark* in the undo log of home's files (:mod:`mig.homefs.undo`).
Checkpoints are incremental: only pages that differ from the previous one are transferred.

Start with :mod:`.disk` for the layout.  :mod:`.receive` takes a checkpoint from a host, and :mod:`.full_images` reassembles it for a
restore.  :mod:`.home_files` rolls files back, and :mod:`.files` verifies the job's inputs.  :mod:`.lease` is the fencing that keeps two
copies of a job from running at once.
"""

CUT_OFF = (
    "the program that wrote into its input pipe is gone and had not finished; the input of `mosctl recover` is taken for the rest, "
    "and without one a job that needs more waits: kill it and start it again"
)
"""The warning for a job that restarts after a reboot of home and has lost the writer of its input pipe."""
