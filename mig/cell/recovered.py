"""Agents of an older version start :mod:`mig.cell.checkpoint_keeper` by this name (see :mod:`mig.upgrade`)."""

from functools import partial

from mig.upgrade import exec_helper

main = partial(exec_helper, "mig.cell.checkpoint_keeper")

if __name__ == "__main__":
    main()
