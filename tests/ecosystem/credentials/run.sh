#!/usr/bin/env bash
# Replaces credentials under running programs. The first argument is the folder of RangeDB's programs; further ones are for
# pytest. Exits with 77 (skipped) if the Node tools cannot be installed.
set -euo pipefail
suite=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
# shellcheck source=deploy/lib.sh
. "$suite/../../../deploy/lib.sh"
RANGEDB_BIN_DIR=$(realpath "$1")
shift

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
package=$("$repository/deploy/npm-package.sh" "$folder")
cp "$suite/resident.mjs" .
echo '{"private": true}' >package.json
npm install --loglevel error --offline --no-audit --no-fund "$package" >/dev/null
python3 -m venv venv
copy_python_source source
venv/bin/pip install --quiet --disable-pip-version-check source/client/python --requirement "$suite/requirements.txt"

export RANGEDB_BIN_DIR RANGEDB_NODE_PROJECT=$folder PYTHONPATH=$repository/tests/support:$repository/tests/cluster/replication
# SIGINT instead of SIGTERM, so that the tests stop the processes they started.
timeout --signal INT --kill-after 60 1200 venv/bin/python -B -m pytest -p no:cacheprovider "$suite" "$@"
