"""block.py MIB FILE [writes]: MIB of random memory, verified over and over; FILE gets a line of rounds, and ``BAD`` for anything wrong.

``writes``: it changes each page in each round, and makes no break.
"""

import os
import sys
import time
import zlib

MIB = 1 << 20
count = int(sys.argv[1])
memory = bytearray(MIB * count)
sums = []
chance = os.urandom(2 * MIB)  # the kernel takes a second for 100 MiB
for i in range(count):
    begin = 4099 * i % MIB  # no two pages are equal
    memory[i * MIB : (i + 1) * MIB] = chance[begin : begin + MIB]
    sums.append(zlib.crc32(memoryview(memory)[i * MIB : (i + 1) * MIB]))
rounds = 0
with open(sys.argv[2], "w") as f:
    while True:
        for i in range(count):
            if zlib.crc32(memoryview(memory)[i * MIB : (i + 1) * MIB]) != sums[i]:
                f.write(f"BAD {i}\n")
                f.flush()  # it may be ended before the round is over
            if sys.argv[3:]:
                memory[i * MIB : (i + 1) * MIB : 4096] = os.urandom(MIB // 4096)
                sums[i] = zlib.crc32(memoryview(memory)[i * MIB : (i + 1) * MIB])
        rounds += 1
        f.write(f"{rounds}\n")
        f.flush()
        time.sleep(0 if sys.argv[3:] else 0.2)
