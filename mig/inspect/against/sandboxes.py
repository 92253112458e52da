"""The kinds of obstacles in a tree's namespaces and root directory. :mod:`mig.inspect.sandbox_survey` finds them."""

from __future__ import annotations

from mig.inspect.against.obstacle import Kind

KINDS = {
    "namespace": Kind(
        "{who} lives in another {what} namespace than omdiscd",
        "let its sandbox have only a mount and a user namespace, or run omdiscd inside its container too",
        "A guest has home's PIDs, network, IPC objects, host name, cgroups and clocks.",
    ),
    "inner-sandbox": Kind(
        "{who} has another {what} than the top of its tree",
        "move it alone (migrate {pid} NODE)",
        "All processes of a guest share one sandbox. The launchers of bubblewrap and Apptainer stay outside of the one that they create.",
    ),
    "new-namespace": Kind(
        "{who} has changed its {what} since it became a guest",
        "it stays on this node until that process exits; start the sandbox at home, and move the process inside it",
        "Home knows only the sandbox that a guest had at its first move.",
    ),
    "id-map": Kind(
        "{who} is in a user namespace that {what}",
        "run it as an ordinary user, without subordinate IDs (--map-auto, --fakeroot)",
        "A host admits a guest by its real IDs, and subordinate IDs may be another user's there.",
    ),
    "mixed-chroot": Kind(
        "{who} has changed its root to {what}, which contains the mount or device {other}, and its tree also uses files outside",
        "move a process that was started inside the chroot",
        "A host provides the mounts and devices of a chroot only if the whole guest is inside it.",
    ),
    "sandbox-proc": Kind(
        "{who} is in a sandbox that has {what}",
        "mount a plain proc file system at /proc, or none",
        "A cell has one /proc, and could not hide the same parts of it.",
    ),
    "mount-alias": Kind(
        "{who} is in a sandbox that shows the same files at {what} and {other}, with other write access or other mounts below",
        "mount them at one place only, or in the same way at both",
        "On a host each file has one inode, whichever path leads to it.",
    ),
    "outside-view": Kind(
        "{who} uses {what}, which is outside of its sandbox's files",
        "let it close that, or start its program inside the sandbox",
        "Of what a sandbox does not show, only pipes, terminals and descriptors of regular files with a name are carried.",
    ),
    "sandbox-file": Kind(
        "{who} has {what} open ({fd}) in its sandbox",
        "close it, or run it at home",
        "A restore would create it outside of the sandbox, or could not tell who else uses it.",
    ),
}
