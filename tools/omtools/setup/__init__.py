"""The steps of ``mosctl setup``: compiling the helpers, finding a CRIU that suits the kernel, and installing the packages that they
need.

Read ``machine.py`` first: it runs the steps. ``helpers.py`` compiles, ``criu.py`` installs a private CRIU that ``trial.py`` has tested,
and ``debian.py`` drives apt. This package must not import third-party modules, even indirectly: in a clone it runs before the virtual
environment exists.
"""
