"""``make deb``: builds one Debian package for Debian 12, Debian 13 and Ubuntu 24.04.

The files are laid out here and packed by ``dpkg-deb``. That needs a C compiler and Python's standard library, but neither root nor
network, and gives the same package on all three. The maintainer scripts are in ``debian/``.
"""
