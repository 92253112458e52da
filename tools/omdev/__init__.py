"""Development tools that exist only in a clone and are run by ``make``: setup, Debian package, generated pages, demo, benchmark,
simulators.

They are never installed. Code that they share with the commands lives in ``omtools``.
"""
