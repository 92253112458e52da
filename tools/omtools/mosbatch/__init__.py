"""``mosbatch``: connects the pool with Slurm and HTCondor.

``cli.py`` is the command. ``hooks.py`` lends a queue's idle nodes to the pool, and ``run.py``
carries a job from one allocation to the next, through the files of ``job_directory.py``.
"""
