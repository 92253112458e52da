"""Agents of an older version start :mod:`mig.deputy.release_locks` by this name (see :mod:`mig.upgrade`)."""

from functools import partial

from mig.upgrade import exec_helper

main = partial(exec_helper, "mig.deputy.release_locks")

if __name__ == "__main__":
    main()
