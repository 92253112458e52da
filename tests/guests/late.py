"""A job like many: it keeps a database open, lets a file grow, and loads modules and reads files only when it has nearly done.

``late.py DIRECTORY``: it ends when there is a file DIRECTORY.end.
"""

from __future__ import annotations

import os
import sqlite3
import sys
import time


def main() -> None:
    directory = sys.argv[1]
    os.chdir(directory)
    db = sqlite3.connect("results.db")
    db.execute("create table results (n integer primary key, square integer)")
    db.commit()
    with open("log", "a") as log:
        n = 0
        while not os.path.exists(f"{directory}.end"):
            with db:
                db.execute("insert into results values (?, ?)", (n, n * n))
            log.write(f"{n} {'x' * 1000}\n")
            log.flush()
            n += 1
            time.sleep(0.02)
    import fractions  # for the first time
    import multiprocessing

    multiprocessing.Lock()  # in /dev/shm
    assert os.cpu_count() and os.system("sed -n '' /dev/null && rm $(mktemp)") == 0  # libselinux looks into /sys/fs
    with open("settings/of the end") as f:
        part = fractions.Fraction(f.read())
    (rows,) = db.execute("select count(*) from results").fetchone()
    db.close()
    with open("settings/result", "w") as f:
        print(rows == n, part / 2, file=f)


if __name__ == "__main__":
    main()
