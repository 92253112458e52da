"""``process_pool.py KIND DIRECTORY [CPU_S]``: a pool of three workers that runs batches of tasks until DIRECTORY/enough exists.

KIND is ``pool`` or ``executor`` with a start method, as in ``pool-fork``, or ``joblib``, or ``joblib-arrays``, whose workers map an
array in /dev/shm. Each worker lists its tasks in ``did.PID``. Every other task and result is larger than a pipe. The last line of output
says whether all results were right, and each task ran once.
"""

import concurrent.futures
import contextlib
import importlib
import itertools
import multiprocessing
import os
import random
import sys
import time

WORKERS, BATCH = 3, 12


def data(n):
    return random.Random(n).randbytes(100 if n % 2 else 150_000)


def task(given, ones=None):
    n, payload, cpu_s = given
    assert ones is None or (ones.filename.startswith("/dev/shm/") and ones.sum() == len(ones))
    end = time.process_time() + cpu_s
    while time.process_time() < end:
        pass
    time.sleep(0 if cpu_s else 0.03)
    with open(f"did.{os.getpid()}", "a") as f:
        print(n, file=f)
    return n, payload[::-1]


@contextlib.contextmanager
def mapper(kind):
    """Yield a function that returns the results of a list of tasks."""
    library, _, method = kind.partition("-")
    if library == "joblib":
        import joblib

        ones = importlib.import_module("numpy").ones(200_000) if method else None
        with joblib.Parallel(WORKERS, batch_size=1) as parallel:
            yield lambda tasks: parallel(joblib.delayed(task)(given, ones) for given in tasks)
    elif library == "executor":
        with concurrent.futures.ProcessPoolExecutor(WORKERS, multiprocessing.get_context(method)) as executor:
            yield lambda tasks: list(executor.map(task, tasks))
    else:
        with multiprocessing.get_context(method).Pool(WORKERS) as pool:
            yield lambda tasks: pool.map(task, tasks, 1)


def main(kind, directory, cpu_s="0"):
    os.makedirs(directory, exist_ok=True)
    os.chdir(directory)
    wrong = 0
    with mapper(kind) as run:
        for first in itertools.count(0, BATCH):
            if os.path.exists("enough"):
                break
            batch = range(first, first + BATCH)
            wrong += run([(n, data(n), float(cpu_s)) for n in batch]) != [(n, data(n)[::-1]) for n in batch]
    done = []
    for name in os.listdir():
        if name.startswith("did."):
            with open(name) as f:
                done += map(int, f)
    print(f"{wrong} wrong, each once: {sorted(done) == list(range(first))}")


if __name__ == "__main__":
    main(*sys.argv[1:])
