#!/usr/bin/env bash
# Tests queries against `rangedb-cli dev`: run.sh short|long PROGRAMS. The long form needs Debian's package index, and
# exits with 77 (skipped) without it. RANGEDB_TEST_SEED repeats the random queries.
# `run.sh previous PROGRAMS` tests them together with the programs in RANGEDB_PREVIOUS_BIN_DIR.
set -euo pipefail
RANGEDB_BIN_DIR=$(realpath "$2")
export RANGEDB_BIN_DIR PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=../../support
cd "$(dirname "${BASH_SOURCE[0]}")"

case $1 in
    short)
        python3 test_interfaces.py
        python3 test_tables.py
        python3 test_imports.py
        python3 test_notices.py
        python3 test_mixed.py
        python3 pages.py --queries 12 --rows 2000 --seed "${RANGEDB_TEST_SEED:-1}"
        python3 compare.py generated --queries 300 --seed "${RANGEDB_TEST_SEED:-1}"
        python3 plans.py --queries 200 --seed "${RANGEDB_TEST_SEED:-1}"
        tables=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/vega-datasets-0.9.0/vega_datasets/_data
        if [ ! -d "$tables" ]; then
            echo "queries: skipped: the real CSV files are missing; run deploy/setup.sh test" >&2
            exit 77
        fi
        python3 real_files.py "$tables"
        ;;
    long)
        seed=${RANGEDB_TEST_SEED:-$RANDOM}
        python3 pages.py --seed "$seed"
        python3 compare.py generated --seed "$seed"
        python3 plans.py --seed "$seed"
        if [ "$(apt-cache dumpavail 2>/dev/null | grep -c '^Package:')" -lt 10000 ]; then
            echo "queries: skipped: there is no package index; run apt-get update on Debian or Ubuntu" >&2
            exit 77
        fi
        python3 example.py
        python3 compare.py debian --seed "$seed"
        ;;
    previous) python3 previous_release.py ;;
    *) echo "use short, long or previous" >&2 && exit 2 ;;
esac
