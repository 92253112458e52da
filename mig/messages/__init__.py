"""What our processes say to each other: a module a connection, a class a message.  docs/internals/messages.md is made from them.

A message travels as a map (:mod:`mig.wire`) with its name under ``op``.  Nodes of different versions understand each other: a new field
has a default, which holds where an older node does not tell it, and a field that a node does not know is ignored.
"""
