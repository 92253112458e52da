"""openMosix in userspace: the mechanism and the policy of process migration.

A process is *at home* on the node where it was started, and a *guest* on any other node, its *host*. At home a *deputy* keeps its PID
and an *agent* serves it; on the host a *keeper* runs it in a *cell*, a set of namespaces. A *guard* is a node that can replace a dead
home.

Deciding code (``migration.machine``, ``economy``, ``pool``, ``inspect.reasons``) takes facts and returns decisions without I/O. Thin
adapters surround it (``kernel``, ``criu``, ``deputy``, ``cell``, ``channels``, ``homefs``, ``network``). Start with
``docs/internals/architecture.md``, which follows one move through the files.
"""

__version__ = "0.2.0"
