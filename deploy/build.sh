#!/usr/bin/env bash
# Builds the release binaries for `make cluster`, `make package` and the other scripts: always the same packages with
# the same features, so that nothing is compiled twice. With the argument `quick` it builds the one program of
# `make run` instead, and with `without-rocksdb` that of `make run ENGINE=btree`. With `local` the binaries may use the
# prebuilt RocksDB, and then run only on this machine. Every half minute it says what is being compiled.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

quick=
if [[ ${1:-} =~ ^(quick|without-rocksdb)$ ]]; then
    quick=yes
    binaries=$target_dir/quick
    # The libraries are built in the folder of the tests and with their features; `test-util` only adds a way to pause
    # the clock. The program goes to a folder of its own, so that it does not replace the one that tests start.
    export CARGO_BUILD_BUILD_DIR=${CARGO_BUILD_BUILD_DIR:-$target_dir} RANGEDB_QUICK_BUILD=1
    objects_dir=$CARGO_BUILD_BUILD_DIR/debug/build
    command=(deploy/cargo.sh build --config .cargo/quick.toml --target-dir "$binaries" -p rangedb-cli --features tokio/test-util)
    first_build="some 350 libraries: about 15 minutes on two cores, and ten more without micromamba"
    if [ "$1" = without-rocksdb ]; then
        command=(env RANGEDB_ROCKSDB=bundled "${command[@]}" --no-default-features)
        first_build="some 350 libraries, which takes some minutes"
    fi
else
    objects_dir=$binaries/build
    cargo=${CARGO:-cargo}
    [ "${1:-}" != local ] || cargo=deploy/cargo.sh
    command=("$cargo" build --release -p rangedb-cli -p rangedb-placement -p rangedb-storage-node -p rangedb-gateway)
    first_build="some 350 libraries, and RocksDB unless it is prebuilt: up to an hour on two cores"
fi

# The crates that rustc compiles at this moment, and how far RocksDB is.
current_work() {
    local objects
    { ps -e -o args= 2>/dev/null || true; } | sed -n 's/^[^ ]*rustc.* --crate-name \([^ ]*\) .*/\1/p' |
        grep -v '^build_script' | sort -u | paste -sd ' '
    if ps -e -o args= 2>/dev/null | grep -q '[c]c1plus.* rocksdb/'; then
        objects=$(find "$objects_dir" -path '*librocksdb-sys-*' -name '*.o' -newer "$started" 2>/dev/null | wc -l)
        echo "RocksDB (C++, $objects of about 340 files)"
    fi
}

report() {
    local work
    while sleep 30; do
        work=$(current_work | paste -sd ' ')
        say "build: $((SECONDS / 60)) min $((SECONDS % 60)) s, now: ${work:-linking}"
    done
}

started=$(mktemp)
if [ ! -x "$binaries/rangedb-cli" ]; then
    say "build: the first build compiles $first_build"
fi
report &
reporter=$!
trap 'kill "$reporter" 2>/dev/null || true; rm -f "$started"' EXIT
cd "$repository"
"${command[@]}" --locked --bins </dev/null
[ -z "$quick" ] || ln -sf debug/rangedb-cli "$binaries/rangedb-cli"
