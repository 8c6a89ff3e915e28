#!/usr/bin/env bash
# Builds the release binaries for `make cluster`, `make package` and the other scripts: always the same packages with
# the same features, so that nothing is compiled twice. With the argument `quick` it builds the one program of
# `make run` instead, and with `without-rocksdb` that of `make run ENGINE=btree`. With `local` the binaries may use the
# prebuilt libraries, and then run only on this machine. Every half minute it says what is being compiled.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

cd "$repository"
cargo=${CARGO:-cargo}
release=(build --release --bins -p rangedb-cli -p rangedb-placement -p rangedb-storage-node -p rangedb-gateway)
case ${1:-} in
    # Without `-p` the crates have the features of the whole workspace, so the tests reuse them.
    quick) folder=debug command=("$cargo" build --bin rangedb-cli) ;;
    without-rocksdb) folder=debug command=("$cargo" build -p rangedb-cli --no-default-features) ;;
    local) folder=release command=("$cargo" "${release[@]}") ;;
    *) folder=release command=(portable_cargo Cargo.toml "${release[@]}") ;;
esac
[ "${command[0]}" = portable_cargo ] || deploy/configure-cargo.sh "$1"
objects_dir=$target_dir/$folder/build

# The crates that rustc compiles at this moment, and how far RocksDB is.
current_work() {
    local objects
    { ps -e -o args= 2>/dev/null || true; } | sed -n 's/^[^ ]*rustc.* --crate-name \([^ ]*\) .*/\1/p' |
        grep -v '^build_script' | sort -u | paste -sd ' '
    if pgrep -f 'cc1plus.* rocksdb/' >/dev/null 2>&1; then
        objects=$(find "$objects_dir" -path '*/librocksdb-sys/*' -name '*.o' -newer "$started" 2>/dev/null | wc -l)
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
if [ ! -x "$target_dir/$folder/rangedb-cli" ]; then
    say "build: the first build compiles some 400 libraries"
    if [[ ${1:-} =~ ^(quick|local)$ ]] && ! grep -q ROCKSDB_LIB_DIR .cargo/local.toml; then
        say "build: it also compiles RocksDB, for ten minutes on two cores; with micromamba, a prebuilt one can be used"
    fi
fi
report &
reporter=$!
trap 'kill "$reporter" 2>/dev/null || true; rm -f "$started"' EXIT
"${command[@]}" --locked </dev/null
if [ "$folder" = debug ]; then
    mkdir -p "$target_dir/quick"
    ln -sf ../debug/rangedb-cli "$target_dir/quick/rangedb-cli"
fi
