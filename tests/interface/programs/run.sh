#!/usr/bin/env bash
# Checks that released programs keep working; `--help` lists the arguments. Exits with 77 (skipped) if the Python or Node
# tools cannot be installed.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
tools=$("$repository/deploy/python-tools.sh")
RANGEDB_NODE_TOOLS=$("$repository/deploy/node-tools.sh")
export RANGEDB_NODE_TOOLS
exec "$tools/python" -B "$repository/tests/interface/programs/main.py" "$@"
