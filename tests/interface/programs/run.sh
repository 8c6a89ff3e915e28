#!/usr/bin/env bash
# Runs the programs of a manual: run.sh PROGRAMS STEP, where PROGRAMS is a folder such as target/debug. `--help` as STEP
# lists the steps. Exits with 77 (skipped) if the Python, Node or Go tools cannot be installed.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
tools=$("$repository/deploy/python-tools.sh")
RANGEDB_NODE_TOOLS=$("$repository/deploy/node-tools.sh")
PATH=$("$repository/deploy/go-tools.sh"):$PATH
RANGEDB_BIN_DIR=$(realpath "$1")
export RANGEDB_NODE_TOOLS RANGEDB_BIN_DIR RANGEDB_PREVIOUS_RELEASE=$previous_release PYTHONPATH=$repository/tests/support
exec "$tools/python" -B "$repository/tests/interface/programs/main.py" "${@:2}"
