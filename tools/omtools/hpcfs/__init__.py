"""``mosctl hpcfs DIR``: openMosix's /proc/hpc as a FUSE file system, for old scripts.

``tree.py`` defines the files and their requests to omdiscd; ``server.py`` speaks FUSE.
"""
