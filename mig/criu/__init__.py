"""The interface to CRIU: running dumps and restores, reading and patching images, and saving the state that CRIU omits.

Start with ``dumper.py`` and ``dump_helper.py`` for a dump; restores are driven by :mod:`mig.cell.namespaces.parent`. Both use a one-shot
RPC worker (``session.py``) with the options in ``options.py``. ``shim.c`` is preloaded into CRIU to change what it sees, for example to
hide memory (``hide_memory.py``); the other C files are linked into it, and each corrects one thing. ``images.py`` reads and patches images,
``validate.py`` checks untrusted images before a restore, and ``causes.py`` explains CRIU's errors. Most other modules handle one kind of
resource.
"""
