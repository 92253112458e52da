"""Thin, typed wrappers around Linux interfaces, one module per interface. They contain no migration policy.

The most used are ``procfs.py`` (parsing /proc), ``libc.py`` and ``syscalls.py`` (system calls that Python lacks), ``cgroup.py`` (the
freezer), ``ptrace.py`` (injecting system calls) and ``fullio.py`` (reads and writes that are never short). Start with whichever names
the interface that you need.
"""
