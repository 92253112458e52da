"""The signals in dumped images that a restore would lose."""

from __future__ import annotations

from mig.criu import layout, signals


def test_a_zombies_thread_id_is_ignored():
    """CRIU leaves it uninitialized."""
    zombie = layout.image("pstree").pstree_entry(pid=7, ppid=1, pgid=7, sid=7, threads=[1607603872])
    assert signals.with_lost_sigchld({7: layout.image("core").core_entry()}, [zombie]) == []
