#!/usr/bin/env bash
# Tests queries against `rangedb-cli dev`: run.sh short|long PROGRAMS. The long form needs Debian's package index, and
# exits with 77 (skipped) without it. RANGEDB_TEST_SEED repeats the random queries.
set -euo pipefail
RANGEDB_BIN_DIR=$(realpath "$2")
export RANGEDB_BIN_DIR PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=../support
cd "$(dirname "${BASH_SOURCE[0]}")"

case $1 in
    short)
        python3 test_interfaces.py
        python3 compare.py generated --queries 150 --seed "${RANGEDB_TEST_SEED:-1}"
        ;;
    long)
        seed=${RANGEDB_TEST_SEED:-$RANDOM}
        python3 compare.py generated --seed "$seed"
        if [ "$(apt-cache dumpavail 2>/dev/null | grep -c '^Package:')" -lt 10000 ]; then
            echo "queries: skipped: there is no package index; run apt-get update on Debian or Ubuntu" >&2
            exit 77
        fi
        python3 example.py
        python3 compare.py debian --seed "$seed"
        ;;
    *) echo "use short or long" >&2 && exit 2 ;;
esac
