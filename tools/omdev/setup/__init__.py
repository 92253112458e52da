"""``make env``: installs packages, the virtual environment, compiled helpers and CRIU. The part that installations share is
``omtools.setup``.

This package runs before the virtual environment exists, so it imports only the standard library. Each step does nothing if nothing is
missing, so every other make target can depend on it.
"""
