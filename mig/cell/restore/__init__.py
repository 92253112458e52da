"""The parts of a restore that CRIU cannot do, or does too slowly: locks, shared file offsets, memory, mapped files and TCP connections.

The modules are independent. :mod:`mig.cell.destination` and :func:`mig.cell.namespaces.parent.restore` call them; read those for the
order. Several modules open a file themselves and patch the images so that CRIU takes a copy of their descriptor.
"""
