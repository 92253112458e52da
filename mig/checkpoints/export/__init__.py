"""Exported checkpoints: one checkpoint as a single file that its owner keeps, and resumes on any node of the pool.

``sealed`` is the encrypted stream, ``archive`` its contents, ``checks`` what a node verifies before it accepts one, and ``confine`` what
it changes. omdiscd reads and writes only a socket; the user's own process accesses the file.
"""
