"""``grid_search.py joblib|sklearn``: work in two processes of loky, again and again until a file ``end`` is there; a line for each round.

The data is large enough for joblib to pass it as a mapped file in /dev/shm.
"""

import os
import sys

import numpy
from joblib import Parallel, delayed

DATA = numpy.random.default_rng(1).random((8000, 20))


def by_joblib():
    """Sums of columns."""
    return Parallel(n_jobs=2)(delayed(lambda data, column: float(data[:, column].sum()))(DATA, n) for n in range(20))


def by_sklearn():
    """Scores of a grid search."""
    from sklearn.model_selection import GridSearchCV
    from sklearn.tree import DecisionTreeClassifier

    search = GridSearchCV(DecisionTreeClassifier(random_state=0), {"max_depth": [2, 4, 6]}, cv=3, n_jobs=2)
    return search.fit(DATA, DATA[:, :3].sum(axis=1) > 1.5).cv_results_["mean_test_score"].tolist()


if __name__ == "__main__":
    while True:
        print({"joblib": by_joblib, "sklearn": by_sklearn}[sys.argv[1]](), flush=True)
        if os.path.exists("end"):
            break
