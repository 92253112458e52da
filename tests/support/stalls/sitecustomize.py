"""Stalls omdiscd and its helpers at random, as a busy machine does. ``make test STALLS=1`` puts this directory on ``PYTHONPATH``.

A race needs one process to fall behind another, so each is slow for a while and then fast again. A slow process sleeps around its
messages and between the callbacks of its event loop.
"""

import os
import sys

PHASE_S = 0.3
SLOW_PHASES = 0.25
LONGEST_S = 0.15


def install():
    import asyncio
    import random
    import time

    from mig import wire

    def stalling(function, chance):
        def call(*args):
            if random.random() < chance and random.Random(os.getpid() << 32 | int(time.monotonic() / PHASE_S)).random() < SLOW_PHASES:
                time.sleep(LONGEST_S * random.random() ** 2)
            return function(*args)

        return call

    wire.pack, wire.unpack = stalling(wire.pack, 0.3), stalling(wire.unpack, 0.3)
    asyncio.Handle._run = stalling(asyncio.Handle._run, 0.05)


if any(os.path.basename(word).startswith(("mig.", "omdiscd")) for word in sys.orig_argv[1:4]):
    install()
