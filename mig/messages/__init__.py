"""The messages that our processes exchange: one module for each connection or subject, one class for each message.

Read ``message.py`` first for the base class, then ``migration.py`` (source and destination of a move) and ``home.py`` (keeper and home
agent). docs/internals/messages.md is generated from these modules.

A message is sent as a map (:mod:`mig.wire`) with its name under ``op``; its class is named after that. Nodes of different versions
interoperate: a new field has a default, which applies if an older node omits the field, and unknown fields are ignored. During a move,
"the copy" is the restored process at the destination, which does not run before the move is committed.
"""
