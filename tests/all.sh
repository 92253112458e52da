#!/bin/sh
# The whole suite, by several runs side by side that take the test files from one heap: tests wait more than they compute.
# The output of the others follows the first one's.  Any failed test fails the run.  As a diagnosis, up to five failed tests are run
# once more on the idle machine: one that passes then points to a race.
# Usage: tests/all.sh PYTHON [MARKER], for the tests with that marker only
cd "$(dirname "$0")/.." || exit 1
python=$1
[ -z "$2" ] && set -- || set -- -m "$2 and not long"
export MIG_TEST_HEAP="$(mktemp -d)"
output=$(mktemp -d)
# what takes longest comes first, and many small files at the end
# no percentages: a run does not know how much the others leave to it
labs="tests/faults tests/cluster" cheap="tests/kernel tests/unit tests/test_linters.py"
tests="-o console_output_style=classic $labs $cheap"
# a deadline leaves out fewer tests if the cheap ones come first
[ -z "$MIG_TEST_DEADLINE" ] || tests="-o console_output_style=classic $cheap $labs"
others=
for n in 2 3 4; do
    # a shell lets what runs in its background ignore SIGINT, and all below would inherit that
    env --default-signal=INT,QUIT "$python" -m pytest "$@" $tests >"$output/$n" 2>&1 </dev/null &
    others="$others $!"
done
# last, because CI systems keep only the end of a long log
failures() { [ ! -s "$MIG_TEST_HEAP/errors" ] || { printf '\nThe failures in short:\n'; head -n 60 "$MIG_TEST_HEAP/errors"; }; }
clean() { rm -rf "$output" "$MIG_TEST_HEAP"; }
trap 'kill -INT $others 2>/dev/null; wait; cat "$output"/*; failures; clean; exit 130' INT TERM
"$python" -m pytest "$@" $tests
status=$?
failed=5 # until one of them has run a test
for run in "" $others; do
    [ -z "$run" ] || { wait "$run"; status=$?; }
    [ $status = 5 ] || [ $failed != 5 -a $status -le $failed ] || failed=$status
done
cat "$output"/*
if [ -s "$MIG_TEST_HEAP/not-run" ]; then
    printf '\nNOT RUN for lack of time: %s tests, in\n' "$(wc -l <"$MIG_TEST_HEAP/not-run")"
    cut -d: -f1 "$MIG_TEST_HEAP/not-run" | sort -u
fi
again=$(sort -u "$MIG_TEST_HEAP/failed" 2>/dev/null)
if [ $failed = 1 ] && [ -n "$again" ] && [ "$(printf '%s\n' "$again" | wc -l)" -le 5 ]; then
    printf '\nOnce more, alone:\n%s\n' "$again"
    if printf '%s\n' "$again" | MIG_TEST_HEAP= xargs -d '\n' "$python" -m pytest "$@"; then
        printf '\nFAILED under load, passed alone (look for a race in the test or in what it tests):\n%s\n' "$again"
    fi
fi
failures
clean
exit $failed
