#!/usr/bin/env bash
# Runs cargo with a prebuilt RocksDB, which saves most of the first build: `deploy/cargo.sh test -p rangedb-mvcc`.
# The library is conda-forge's build of the version that the crate bundles, and is installed on first use. Without
# micromamba, or with RANGEDB_ROCKSDB=bundled, cargo compiles RocksDB. Programs that are linked with the prebuilt
# library load it from the cache folder, so they only run on this machine.
set -euo pipefail
repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cargo=${CARGO:-cargo}

# The crate's version ends with that of RocksDB: 0.19.0+11.8.1.
version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/.*+\(.*\)"/\1/p;}' "$repository/Cargo.lock")
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/rocksdb-$version

install_prebuilt() {
    [ ! -e "$prefix/complete" ] || return 0
    echo "installing RocksDB $version from conda-forge into $prefix" >&2
    rm -rf "$prefix"
    micromamba create -q -y -p "$prefix" --override-channels -c conda-forge "rocksdb==$version" </dev/null >&2 &&
        [ -e "$prefix/lib/librocksdb.so" ] && touch "$prefix/complete"
}

[[ ${RANGEDB_ROCKSDB:=prebuilt} =~ ^(prebuilt|bundled)$ ]] || {
    echo "RANGEDB_ROCKSDB must be prebuilt or bundled" >&2
    exit 2
}
if [[ $RANGEDB_ROCKSDB == prebuilt && -z ${ROCKSDB_LIB_DIR:-} && $(uname -s) == Linux ]] &&
    command -v micromamba >/dev/null 2>&1; then
    if install_prebuilt; then
        export ROCKSDB_LIB_DIR=$prefix/lib
    else
        echo "RocksDB $version could not be installed from conda-forge, so it is compiled" >&2
    fi
fi

# The build of RocksDB finds a compiler cache by the name of this wrapper, so there it stays as it is.
if [[ -n ${ROCKSDB_LIB_DIR:-} && ${RUSTC_WRAPPER:-} != */deploy/rustc.sh ]]; then
    export RANGEDB_RUSTC_WRAPPER=${RUSTC_WRAPPER:-} RUSTC_WRAPPER=$repository/deploy/rustc.sh
fi

# jemalloc asks for full debug information, which takes a good part of its build.
export CFLAGS=${CFLAGS--g0}

# The prebuilt library also needs the newer libstdc++ beside it. The flag is given in any case, because a change of
# flags compiles every crate again. Cargo takes flags from the first of these three sources that is set; the last one
# adds to `.cargo/config.toml`.
rpath=-Clink-arg=-Wl,-rpath,${ROCKSDB_LIB_DIR:-$prefix/lib}
if [ -n "${CARGO_ENCODED_RUSTFLAGS:-}" ]; then
    export CARGO_ENCODED_RUSTFLAGS=$CARGO_ENCODED_RUSTFLAGS$'\x1f'$rpath
elif [ -n "${RUSTFLAGS+set}" ] || [[ $rpath == *[[:space:]]* ]]; then
    read -r -a flags <<<"${RUSTFLAGS:-}"
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && flags+=("$rpath") && echo "${flags[*]}")
    export CARGO_ENCODED_RUSTFLAGS
else
    host=$(rustc -vV | sed -n 's/^host: //p' | tr 'a-z-' 'A-Z_')
    export "CARGO_TARGET_${host}_RUSTFLAGS=$rpath"
fi
# The examples in documentation are linked by rustdoc, which has flags of its own.
read -r -a flags <<<"${RUSTDOCFLAGS:-}"
CARGO_ENCODED_RUSTDOCFLAGS=${CARGO_ENCODED_RUSTDOCFLAGS:-$(IFS=$'\x1f' && flags+=("$rpath") && echo "${flags[*]}")}
export CARGO_ENCODED_RUSTDOCFLAGS
exec "$cargo" "$@"
