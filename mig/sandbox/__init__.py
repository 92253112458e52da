"""Guests in a chroot, a mount namespace or a user namespace. CRIU dumps and restores them as if they had none of these.

The *view* is the file tree that a sandboxed process sees: its root directory and the mounts below it. The file server serves the view in
place of home's tree, and paths in the images are relative to it. Its owner controls the view, so CRIU and our helpers never run inside
it: they reach it through a descriptor.

This package has what both ends need: :mod:`.view` holds the view at home, :mod:`.rebuild` creates the namespaces in a cell,
:mod:`.confinement` compares processes, and ``preload.c`` runs inside CRIU. docs/internals/sandboxes.md follows a move through the files.
"""
