#!/usr/bin/env bash
# Measures a modest caller beside a flood through each client. The argument is the folder of RangeDB's programs. Exits with
# 77 (skipped) if the Node or Go tools cannot be installed.
set -euo pipefail
suite=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
# shellcheck source=deploy/lib.sh
. "$suite/../../../deploy/lib.sh"
RANGEDB_BIN_DIR=$(realpath "$1")

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
package=$("$repository/deploy/npm-package.sh" "$folder")
cp "$suite/flood.mjs" .
echo '{"private": true}' >package.json
npm install --loglevel error --offline --no-audit --no-fund "$package" >/dev/null
tools=$("$repository/deploy/go-tools.sh")
PATH=$tools:$PATH go build -C "$repository/tests/ecosystem/go" -o "$folder/flood" ./flood
python3 -m venv venv
copy_python_source source
venv/bin/pip install --quiet --disable-pip-version-check source/client/python

# Over REST each concurrent call has a connection.
ulimit -n "$(ulimit -Hn)"
export RANGEDB_BIN_DIR PYTHONPATH=$repository/tests/support
# SIGINT instead of SIGTERM, so that the test stops the processes it started.
timeout --signal INT --kill-after 60 1800 venv/bin/python -B "$suite/measure.py"
