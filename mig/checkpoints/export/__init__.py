"""Exported checkpoints: one checkpoint as a single file that its owner keeps, and resumes on any node of the pool.

``sealed`` is the encrypted stream, ``archive`` its contents, and ``checks`` what a node verifies before it accepts one. omdiscd reads and
writes only a socket; the user's own process accesses the file.
"""
