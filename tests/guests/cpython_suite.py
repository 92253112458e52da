"""cpython_suite.py RESULTS MODULE...: run modules of CPython's test suite, and write the outcome of each test to RESULTS as JSON."""

import json
import sys
import unittest
from pathlib import Path


class Outcomes(unittest.TestResult):
    def __init__(self):
        super().__init__()
        self.passed = []

    def startTest(self, test):
        super().startTest(test)
        print(test.id(), file=sys.__stderr__, flush=True)  # names the one that hangs

    def addSuccess(self, test):
        self.passed.append(test.id())


if __name__ == "__main__":
    outcomes = Outcomes()
    unittest.defaultTestLoader.loadTestsFromNames([f"test.{module}" for module in sys.argv[2:]]).run(outcomes)
    others = {getattr(test, "test_case", test).id(): why for test, why in (*outcomes.skipped, *outcomes.errors, *outcomes.failures)}
    Path(sys.argv[1]).write_text(json.dumps({"passed": outcomes.passed, "others": others}))
