#!/usr/bin/env bash
# Tests replication between two clusters. Arguments: the folder of RangeDB's programs, then the names of modules,
# classes or tests as `python3 -m unittest` takes them; without a name, all tests run.
set -euo pipefail
RANGEDB_BIN_DIR=$(realpath "$1")
shift
cd "$(dirname "${BASH_SOURCE[0]}")"
export RANGEDB_BIN_DIR PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=../../support
exec python3 -m unittest --verbose "$@"
