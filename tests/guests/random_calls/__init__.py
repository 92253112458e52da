"""A process tree that makes the system calls that it is told to, and reports each with its result.

No call blocks, and no result depends on time, PIDs or inode numbers. So two runs of the same steps report the same, whether they are moved
or not (:mod:`tests.support.lab.differential`).
"""
