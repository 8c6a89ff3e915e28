#!/usr/bin/env bash
# Checks the program of `make run ENGINE=btree`: it has no RocksDB, builds without a C++ compiler and without warnings,
# serves with the other engines, and refuses what needs RocksDB. With the path of such a program, only runs that.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
program=${1:+$(realpath "$1")}
cd "$repository"

packages=(-p rangedb-cli -p rangedb-placement -p rangedb-storage-node -p rangedb-gateway --no-default-features --locked)
crates=$("${CARGO:-cargo}" tree "${packages[@]}" -e normal,build --prefix none --format '{p}')
if grep -E '^(librocksdb-sys|rocksdb|rangedb-rocksdb-env|bindgen|clang-sys) ' <<<"$crates"; then
    die "these crates are built although the feature rocksdb is off"
fi
if [ -z "$program" ]; then
    CXX=false deploy/build.sh without-rocksdb
    CXX=false "${CARGO:-cargo}" clippy "${packages[@]}" -- -D warnings
    program=$(realpath "$target_dir/quick/rangedb-cli")
fi

scratch=$(mktemp -d)
trap 'end_process "$scratch" dev TERM 15; rm -rf "$scratch"' EXIT
dev=("$program" dev --listen 127.0.0.1:0 --http-listen 127.0.0.1:0)

start() { # ENGINE
    : >"$scratch/dev.log"
    launch "$scratch" dev "${dev[@]}" --engine "$1" --data-dir "$scratch/$1"
    wait_for 60 grep -q '^ready ' "$scratch/dev.log" || die "dev with $1 is not ready: $(tail -n 3 "$scratch/dev.log")"
    endpoint=$(sed -n 's/^ready grpc=\([^ ]*\).*/\1/p' "$scratch/dev.log")
}

stop() { # SIGNAL
    end_process "$scratch" dev "$1" 60
}

refused() { # REASON COMMAND…
    local message
    if message=$(timeout 60 "${@:2}" 2>&1); then die "not refused: ${*:2}"; fi
    [[ $(tail -n 1 <<<"$message") == *"$1"* ]] || die "${*:2}: $message"
}

for engine in btree memory; do
    start "$engine"
    "$program" --endpoints "$endpoint" put greeting "hello $engine" >/dev/null
    stop KILL
    start "$engine"
    [ "$("$program" --endpoints "$endpoint" get greeting)" = "hello $engine" ] || die "$engine has lost a write"
    stop TERM
done
refused "built without RocksDB" "${dev[@]}" --data-dir "$scratch/rocksdb"
[[ $("$program" migrate "$scratch/btree") == "nothing to do"* ]] || die "migrate does not accept a folder of btree"
# The records of this release are converted with RocksDB.
tar -xzf tests/interface/released/cc3cb9c-dev.tar.gz --no-same-owner -C "$scratch"
refused "uses RocksDB, and this program was built without it" "$program" migrate "$scratch/dev"
say "the program without RocksDB serves with btree and memory"
