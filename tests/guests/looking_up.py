"""A job for ``Surviving`` that logs the name of another of SSSD's users in each round, until it is told to end."""

import os
import pwd
import sys
import time

directory, _, pause = sys.argv[1:4]
with open("log", "w", buffering=1) as log:
    done, last = 0, None
    while done != last:
        try:
            print(done, pwd.getpwuid(2000 + done % 600).pw_name, file=log)
        except KeyError:
            print(done, "unknown", file=log)
        done += 1
        if last is None and os.path.exists(f"{directory}.end"):
            last = done + 3
        time.sleep(2 * float(pause))
