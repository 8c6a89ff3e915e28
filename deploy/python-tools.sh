#!/usr/bin/env bash
# Prints the folder with the Python tools for lints and packages, and installs them first if they are missing.
# Exits with 77 if that is not possible because no package index can be reached.
set -euo pipefail
requirements=$(dirname "${BASH_SOURCE[0]}")/python-tools.txt
tools=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/python-tools
export PIP_DISABLE_PIP_VERSION_CHECK=1

# Tests that run at the same time share the folder.
mkdir -p "$(dirname "$tools")"
exec 9>"$tools.lock"
flock 9
if ! cmp -s "$requirements" "$tools/installed.txt" || ! "$tools/bin/python" -c '' 2>/dev/null; then
    python3 -m venv --clear "$tools" >&2
    if ! timeout 120 "$tools/bin/pip" install --quiet --retries 1 typing-extensions >&2; then
        echo "the Python tools cannot be installed: no package index can be reached" >&2
        exit 77
    fi
    "$tools/bin/pip" install --quiet --requirement "$requirements" >&2
    cp "$requirements" "$tools/installed.txt"
fi
echo "$tools/bin"
