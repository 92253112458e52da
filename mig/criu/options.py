"""The options that every dump and restore of ours has in common, and why."""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import Any

from mig.criu import layout

LOG = "MIG_CRIU_LOG"
"""The environment variable that sets CRIU's log level, from 1 (errors) to 4. Level 4 adds a tenth to the pause of a large tree."""
GHOST_LIMIT = (1 << 32) - 1
"""Maximum size in bytes of a deleted open file in the images: the largest value that CRIU's RPC takes. :mod:`mig.inspect` allows less."""


def common(opts: Any, img_fd: int, log_file: str) -> None:
    """Fill a ``criu_opts``: images and log in the directory ``img_fd``."""
    rpc = layout.rpc()
    opts.images_dir_fd = opts.work_dir_fd = img_fd
    opts.log_level, opts.log_file = int(os.environ.get(LOG, "1")), log_file
    opts.shell_job = True  # session and terminal are proxied: their leader is not part of the tree
    opts.file_locks = True
    opts.manage_cgroups = True
    opts.manage_cgroups_mode = rpc.IGNORE  # the cell decides about cgroups; another node's names mean nothing here
    opts.ghost_limit = GHOST_LIMIT
    opts.link_remap = True  # a removed lower file of an overlay keeps st_nlink 1: CRIU sees a link that it cannot reach
    opts.network_lock = rpc.SKIP  # home holds back what is for them (mig.network.home)
    opts.tcp_established = True


def dump(pid: int, img_fd: int, freeze_cgroup: str, external: Collection[str] = (), log_file: str = "dump.log") -> Any:
    """Build a DUMP request for the tree under ``pid``, which is frozen in the cgroup v2 directory ``freeze_cgroup`` and stays frozen.

    ``external`` has CRIU's keys for what the restore will supply.
    """
    rpc = layout.rpc()
    req = rpc.criu_req(type=rpc.DUMP)
    common(req.opts, img_fd, log_file)
    req.opts.pid = pid
    req.opts.leave_running = True  # with a frozen cgroup: neither killed nor stopped, and still frozen
    req.opts.freeze_cgroup = freeze_cgroup
    req.opts.cgroup_dump_controller.append("")  # v2 only: CRIU fails if a v1 group changes during the dump, as omdiscd's CPU shares do
    req.opts.notify_scripts = True  # see mig.criu.links
    req.opts.external.extend(external)
    return req


def restore(img_fd: int, log_file: str = "restore.log", *, lazy: bool = False) -> Any:
    """Build a RESTORE request. The tree becomes a sibling of the worker, that is, a child of the process that started the worker.

    With ``lazy``, private memory that the images lack is requested from ``lazy-pages.socket`` in the image directory.
    """
    rpc = layout.rpc()
    req = rpc.criu_req(type=rpc.RESTORE)
    common(req.opts, img_fd, log_file)
    req.opts.rst_sibling = True
    req.opts.notify_scripts = True
    req.opts.lazy_pages = lazy
    req.opts.skip_file_rwx_check = True  # a chmod does not affect open files; their type and set-ID bits are still compared
    return req
