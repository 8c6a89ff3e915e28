#!/usr/bin/env bash
# Measures the speed beside etcd. docs/internals/measurements.md describes the method and the RANGEDB_BENCH_ variables.
#   bench.sh [run]    build, measure, print the tables
#   bench.sh serve    build, start the systems with their keys, print addresses and pids, and wait for a signal
#   bench.sh show     print the tables of the stored results
#   bench.sh docs     write them and the charts to docs/reference/benchmarks.md, and the chart of many ranges to the README
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# This part needs no program but rangedb-cli.
[ "${RANGEDB_BENCH_PARTS:-}" != life ] || servers=()
case ${1:-run} in
    run | serve) build local ;;
    show | docs) ;;
    *) die "unknown command $1; use run, serve, show or docs" ;;
esac
RANGEDB_BIN_DIR=$binaries exec python3 -B "$repository/deploy/bench/main.py" "${1:-run}"
