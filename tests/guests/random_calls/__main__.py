"""``python3 -S tests/guests/random_calls``: each input line is a JSON list of steps, and is answered by a list with the report of each."""

import importlib
import os
import sys

sys.path[0] = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))

importlib.import_module("random_calls.tree").main()
