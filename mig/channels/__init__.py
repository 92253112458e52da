"""Channels proxy a guest's pipes, terminals and unix socket connections between its cell and home.

A channel is one connection between the keeper (``cell_*.py``) and the home agent (``home_*.py``). The agent keeps the real descriptor
for the guest's whole life and gets a new connection in each epoch. Data flows only as far as the receiver has granted credit. Input that
other processes at home could read too is forwarded on demand, only while a guest thread waits for it.

A checkpoint mark is the position of a checkpoint in a channel's stream. After a restart from a checkpoint, the input since the mark is
replayed and the repeated output is dropped.

Where to start:

* ``frames.py``, ``link.py`` and ``base.py``: the wire format, the connection and the descriptors; ``flow_control.py``: credit.
* ``offload.py``: the relay copies the data of a busy pipe.
* ``home_pipe.py`` and ``cell_pipe.py``, ``home_terminal.py`` and ``cell_terminal.py``, ``sockets.py``: the three kinds of channel.
* ``demand.py``, ``gate.py`` and ``preview.py``: input on demand; ``unread_input.py``: input that moves with the guest.
* ``input_replay.py``, ``output_dedup.py`` and ``terminal_replay.py``: replay after a restart.
"""
