"""Agents of an older version start :mod:`mig.guard.send_checkpoint` by this name (see :mod:`mig.upgrade`)."""

from functools import partial

from mig.upgrade import exec_helper

main = partial(exec_helper, "mig.guard.send_checkpoint")

if __name__ == "__main__":
    main()
