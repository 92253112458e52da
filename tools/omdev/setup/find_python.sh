#!/bin/sh
# Print the path of the Python in .python-version, or else of a newer one.
set -eu
version=$(cat "$(dirname "$0")/../../../.python-version")
# The real path, because a version manager's link may lie in a home directory, which the lab's other users cannot enter.
probe="import os, sys; sys.exit(1) if sys.version_info < (${version%.*}, ${version#*.}) else print(os.path.realpath(sys.executable))"

for python in "/usr/bin/python$version" "/usr/local/bin/python$version" "python$version" python3.15 python3; do
	"$python" -c "$probe" 2>/dev/null && exit
done
echo "setup: Python $version or newer is needed, with its venv module; install it so that python$version or python3 runs it (docs/install.md)" >&2
exit 1
