"""The files that a restart needs and the undo log does not cover: a job's inputs, and its temporary files that a boot removes.

A restart opens files by name, so it must find what the job had.  The file server records that (``recorder``, ``accesses``), and the home
agent compares it with what is there after the undo (``verify``) and restores an emptied /tmp (``scratch``, ``removed``).
Beside a job's checkpoints::

    accesses/7      what the job has opened since checkpoint 7 (:mod:`mig.checkpoints.files.accesses`)
    copies/DIGEST   contents of files that its checkpoints list
    outdated        which of them others have changed since (:mod:`mig.checkpoints.files.outdated`)
    appeared        the names that have been added beside them since
    findings        what its restarts have found (:mod:`mig.checkpoints.files.findings`)

The list itself, the *manifest*, is part of each checkpoint's state.
"""

ACCESSES, APPEARED, COPIES, FINDINGS, OUTDATED = "accesses", "appeared", "copies", "findings", "outdated"
