#!/usr/bin/env bash
# The step of `deploy/setup.sh` that writes `.cargo/local.toml`, with which cargo links a prebuilt RocksDB, jemalloc and
# zstd. Cargo compiles those that this machine lacks. With the argument `without-rocksdb`, RocksDB is not installed.
# Invariant: the same machine and variables give the same file in every checkout, because a change compiles crates again.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

[[ ${RANGEDB_ROCKSDB:=prebuilt} =~ ^(prebuilt|bundled)$ ]] || {
    say "RANGEDB_ROCKSDB must be prebuilt or bundled"
    exit 2
}
cd "$repository"
cache=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb
# The crate's version ends with that of RocksDB: 0.19.0+11.8.1.
version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/.*+\(.*\)"/\1/p;}' Cargo.lock)
prefix=$cache/rocksdb-$version

has_prebuilt_rocksdb() { [[ -e $prefix/complete && -e $prefix/lib/librocksdb.so ]]; }

install_rocksdb() {
    [ "$(uname -s)" = Linux ] && command -v micromamba >/dev/null || return 0
    say "setup: installing RocksDB $version from conda-forge into $prefix"
    rm -rf "$prefix"
    if micromamba create -q -y -p "$prefix" --override-channels -c conda-forge "rocksdb==$version" </dev/null >&2 9>&-; then
        touch "$prefix/complete"
    else
        say "setup: RocksDB $version could not be installed, so cargo will compile it"
    fi
}

# Prints the path of a copy of the system's static jemalloc. The copy has a folder of its own, because the linker
# searches that folder first for every library, and must not find the system's RocksDB. Like the crate's own build, it
# has no C++ operators.
copy_jemalloc() {
    local system copy
    system=$(cc -print-file-name=libjemalloc_pic.a 2>/dev/null) && [ -f "$system" ] || return 1
    copy=$cache/jemalloc-$(cksum <"$system" | cut -d' ' -f1)/libjemalloc.a
    [ -f "$copy" ] || {
        mkdir -p "${copy%/*}" && cp "$system" "$copy.new" && ar ds "$copy.new" jemalloc_cpp.pic.o && mv "$copy.new" "$copy"
    } || return 1
    echo "$copy"
}

has_zstd() {
    printf '#include <zstd.h>\n#if ZSTD_VERSION_NUMBER < 10504\n#error\n#endif\n' | cc -E - >/dev/null 2>&1
}

# Prints the path of a linker that adds the rpath.
write_linker() { # RPATH
    local linker
    linker=$cache/linker-$(cksum <<<"$1" | cut -d' ' -f1)/cc
    if [ ! -x "$linker" ]; then
        mkdir -p "${linker%/*}"
        printf '#!/usr/bin/env bash\nexec cc "$@" %q\n' "$1" >"$linker"
        chmod +x "$linker"
    fi
    echo "$linker"
}

toml_string() { printf '"%s"' "$(printf %s "$1" | sed 's/["\\]/\\&/g')"; }

print_configuration() { # ROCKSDB_FOLDER
    local host jemalloc rpath=-Wl,-rpath,${1:-$prefix/lib}
    host=$(rustc -vV | sed -n 's/^host: //p')
    echo "# Written by 'make setup', and again by the other targets. Changes are lost."
    ! command -v sccache >/dev/null || echo 'build.rustc-wrapper = "sccache"'
    # The rpath also finds the newer libstdc++ beside RocksDB. It is given even without a prebuilt RocksDB, so that the
    # flags stay the same when one is installed.
    echo "build.rustdocflags = [$(toml_string "-Clink-arg=$rpath")]"
    echo "target.'cfg(unix)'.rustflags = [$(toml_string "-Clink-arg=$rpath")]"
    if [ -n "$1" ]; then
        echo "env.ROCKSDB_LIB_DIR = $(toml_string "$1")"
        # These variables replace the flags above.
        [ -z "${RUSTFLAGS+set}${RUSTDOCFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}${CARGO_ENCODED_RUSTDOCFLAGS+set}" ] ||
            echo "target.$host.linker = $(toml_string "$(write_linker "$rpath")")"
    fi
    ! jemalloc=$(copy_jemalloc) || echo "env.JEMALLOC_OVERRIDE = $(toml_string "$jemalloc")"
    # Debug information takes a good part of the time of the C libraries that are compiled.
    echo 'env.CFLAGS = "-g0"'
    # This replaces the build script of zstd-sys. The library is shared, so that a process has one zstd: a static one
    # would replace some of the functions of the one that the prebuilt RocksDB loads.
    ! has_zstd || echo "target.$host.zstd.rustc-link-lib = [\"dylib=zstd\"]"
}

# Steps of the tests run at the same time, and checkouts share the cache folder.
mkdir -p "$cache"
exec 9>"$cache/setup.lock"
! command -v flock >/dev/null || flock 9

rocksdb=${ROCKSDB_LIB_DIR:-}
if [[ -z $rocksdb && $RANGEDB_ROCKSDB == prebuilt ]]; then
    has_prebuilt_rocksdb || [ "${1:-}" = without-rocksdb ] || install_rocksdb
    ! has_prebuilt_rocksdb || rocksdb=$prefix/lib
fi
file=.cargo/local.toml
configuration=$(print_configuration "$rocksdb")
if [ "$configuration" != "$(cat "$file" 2>/dev/null)" ]; then
    echo "$configuration" >"$file.new"
    mv "$file.new" "$file"
fi
