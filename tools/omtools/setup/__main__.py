"""``python -m omtools.setup`` runs the setup where the ``mosctl`` command is not installed yet."""

from __future__ import annotations

import sys

from omtools.setup import machine
from omtools.setup.base import reported

if __name__ == "__main__":
    sys.exit(reported(lambda: machine.bring(machine.here())))
