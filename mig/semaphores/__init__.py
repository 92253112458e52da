"""POSIX semaphores that a guest shares with processes at home, as the worker of a process pool does with its parent and siblings.

The semaphore stays at home, and nothing changes for the processes there. On a host the guest maps an empty file in its place, so each
access raises SIGBUS. The keeper intercepts that with ptrace, and the agent applies the access to the real semaphore. The pipes of such a
guest are brought up to date at each access, because the semaphores decide which process may use them.

Where to start:

* :mod:`mig.criu.semaphores`: how the mappings pass through CRIU's images.
* ``tracer.py`` and ``instructions.py``: intercepting and emulating accesses and futex calls.
* ``cell.py`` and ``home.py``: the two ends of the protocol (:mod:`mig.messages.semaphores`). The pipes are in :mod:`mig.channels.mirror`.
"""
