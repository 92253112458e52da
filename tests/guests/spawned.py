"""Workers started by multiprocessing's spawn, which share named semaphores, named and unlinked memory and closed files in /dev/shm.

``spawned.py DIRECTORY``: for each line of input every worker counts one step in each of them; then all four totals are printed.
"""

import multiprocessing
import os
import sys
from multiprocessing import shared_memory

WORKERS = 2


def work(orders, done, lock, unlinked, name, directory):
    """One step for each order."""
    named = shared_memory.SharedMemory(name)
    while (step := orders.get()) is not None:
        with lock:
            unlinked.value += 1
            named.buf[0] += 1
        with open(f"{directory}/{step}", "x") as part:
            part.write("1")
        done.release()


def main(directory):
    """Until the end of the input."""
    os.mkdir(directory)
    spawn = multiprocessing.get_context("spawn")
    orders, done, lock, unlinked = spawn.Queue(), spawn.Semaphore(0), spawn.Lock(), spawn.RawValue("i", 0)
    named = shared_memory.SharedMemory(create=True, size=4096)
    workers = [spawn.Process(target=work, args=(orders, done, lock, unlinked, named.name, directory)) for _ in range(WORKERS)]
    for w in workers:
        w.start()
    steps = 0
    for _ in sys.stdin:
        for step in range(steps, steps + WORKERS):
            orders.put(step)
        for _ in workers:
            done.acquire()
            steps += 1
        print(steps, unlinked.value, named.buf[0], len(os.listdir(directory)), flush=True)
    for _ in workers:
        orders.put(None)
    for w in workers:
        w.join()
    named.unlink()


if __name__ == "__main__":
    main(sys.argv[1])
