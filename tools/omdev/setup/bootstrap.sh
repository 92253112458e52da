#!/bin/sh
# Let `python -m omdev.setup` install what this clone is missing.
set -eu
root=$(cd "$(dirname "$0")/../../.." && pwd)
python=$(sh "$root/tools/omdev/setup/find_python.sh")
PYTHONPATH=$root/tools:$root exec "$python" -m omdev.setup "$@"
