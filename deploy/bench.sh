#!/usr/bin/env bash
# Measures the speed beside etcd, PostgreSQL and MongoDB.
# docs/internals/measurements.md describes the method and the RANGEDB_BENCH_ variables.
#   bench.sh [run]    build, measure, print the tables
#   bench.sh show     print the tables of the stored results
#   bench.sh page     as run, with the sizes that docs/reference/benchmarks.md shows
#   bench.sh docs     write the tables of that page and of the README
#   bench.sh prepare [PROGRAM…]   build and install the programs of the parts `clients` and `large`
#   bench.sh distance [PART…]   build, and measure over links with a delay; exits with 77 if that is not possible here
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

if [ "${1:-}" = page ]; then
    for setting in LIFE_MIB=5120 LIFE_STAGES=import,backup,restore; do
        name=RANGEDB_BENCH_${setting%=*}
        export "$name=${!name:-${setting#*=}}"
    done
fi
# The usual parts and systems need no program but rangedb-cli.
[[ "${RANGEDB_BENCH_PARTS:-} ${RANGEDB_BENCH_SYSTEMS:-}" =~ many-ranges|separate ]] || servers=()
case ${1:-run} in
    run | page)
        build local
        if [[ -z ${RANGEDB_BIN_DIR:-} ]]; then
            case ${RANGEDB_BENCH_PARTS:-clients} in
                *clients*) "$repository/deploy/bench/clients/prepare.sh" ;;
                *large*) "$repository/deploy/bench/clients/prepare.sh" rust go ;;
            esac
        fi
        ;;
    prepare) exec "$repository/deploy/bench/clients/prepare.sh" "${@:2}" ;;
    distance)
        build local
        exec "$repository/tests/ecosystem/distance/run.sh" bench "$binaries" "${@:2}"
        ;;
    show | docs) ;;
    *) die "unknown command $1; use run, page, prepare, distance, show or docs" ;;
esac
RANGEDB_BIN_DIR=$binaries exec python3 -B "$repository/deploy/bench/main.py" "${1:-run}"
