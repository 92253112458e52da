"""CPU feature compatibility: which nodes a program can run on after it has detected the features of one CPU.

Start with ``compatibility.py``, which decides whether a move is safe. ``features.py`` describes a CPU, and ``programs.py`` tracks which
features a running program may be using. ``masks.py`` restricts a new program to the features that all nodes have (``mosrun
--anywhere``), and ``frames.py`` detects signal frames, whose layout depends on the CPU. ``numbers.py`` and ``getcpu.py`` find the programs
that ask on which CPU they run, and ``native.py`` the compilers that build for it.
"""
