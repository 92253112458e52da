"""Count in memory, and write each number to standard output and to a file that is reopened each time. tally.py LOG STOP [MIB]

Once the file STOP exists, verify MIB of memory, print "done" and exit with 37.
"""

import hashlib
import os
import sys
import time

log, stop = sys.argv[1:3]
memory = os.urandom(int(sys.argv[3]) << 20 if sys.argv[3:] else 1 << 20)
digest = hashlib.sha256(memory).digest()
i = 0
while not os.path.exists(stop):
    print(i, flush=True)
    with open(log, "a") as f:
        print(i, file=f)
    i += 1
    time.sleep(0.05)
print("done" if hashlib.sha256(memory).digest() == digest else "damaged")
sys.exit(37)
