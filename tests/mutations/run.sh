#!/bin/sh
# Runs the mutation cases; see --help.
exec python3 -B "$(dirname "$0")/run.py" "$@"
