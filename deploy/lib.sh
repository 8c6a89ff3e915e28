# Functions shared by the scripts in this folder; sourced, never executed.
# They find binaries, start and stop processes with pid files, and wait for readiness.
# Invariant: only processes started by these functions are signalled.
# shellcheck shell=bash

# The repository's root folder.
repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
target_dir=${CARGO_TARGET_DIR:-${CARGO_BUILD_TARGET_DIR:-$repository/target}}
binaries=${RANGEDB_BIN_DIR:-$target_dir/release}
servers=(rangedb-placement rangedb-storage-node rangedb-gateway)
# The commit of the previous release, whose programs, manual and chart the tests use.
# shellcheck disable=SC2034 # Other scripts read it.
previous_release=3b87a897

say() { echo "$*" >&2; }
die() {
    echo "$(basename "$0"): $*" >&2
    exit 1
}

# The first version in a manifest of the repository, in TOML, YAML or JSON.
version_in() { sed -En 's/^ *"?version"? ?[=:] "?([^", ]+).*/\1/p' "$repository/$1" | head -n 1; }

# Builds the release binaries, unless RANGEDB_BIN_DIR names a folder with binaries.
# shellcheck disable=SC2120 # The argument is optional.
build() { # [local]
    if [ -n "${RANGEDB_BIN_DIR:-}" ]; then
        local binary
        for binary in "${servers[@]}" rangedb-cli; do
            [ -x "$binaries/$binary" ] || die "no $binary in RANGEDB_BIN_DIR=$binaries"
        done
        return
    fi
    "$repository/deploy/build.sh" "$@"
}

# Cargo without `.cargo/local.toml`, for programs that run on other machines. Cargo and rustup look for their
# configuration from the working directory upwards, so cargo runs outside the checkout and is given what it needs.
portable_cargo() ( # MANIFEST COMMAND ARGUMENT…
    cd "$repository" || exit
    local absolute_target_dir=$target_dir
    [[ $target_dir == /* ]] || absolute_target_dir=$PWD/$target_dir
    if toolchain=$(rustup show active-toolchain 2>/dev/null); then export RUSTUP_TOOLCHAIN=${toolchain%% *}; fi
    if command -v sccache >/dev/null; then export RUSTC_WRAPPER=${RUSTC_WRAPPER-sccache}; fi
    # Programs contain the C++ library, because that of the compiler may be newer than that of the system.
    export CXXSTDLIB_STATIC=1
    cd -P .. || exit
    "${CARGO:-cargo}" "$2" --config "$repository/.cargo/portable.toml" --manifest-path "$repository/$1" \
        --target-dir "$absolute_target_dir" "${@:3}"
)

# Exits if a program depends on the libraries or folders of this machine.
require_portable() { # PROGRAM…
    local program dynamic found
    for program; do
        dynamic=$(readelf --dynamic "$program") || die "readelf cannot read $program"
        found=$(grep -oE 'RPATH|RUNPATH|lib(rocksdb|jemalloc|zstd|stdc\+\+)\.so' <<<"$dynamic" | paste -sd ' ') || true
        [ -z "$found" ] || die "$program depends on this machine ($found); build it with deploy/build.sh"
    done
}

# Builds the release binaries for packages and images, and checks them.
build_portable() {
    unset ROCKSDB_LIB_DIR JEMALLOC_OVERRIDE ZSTD_SYS_USE_PKG_CONFIG
    build
    require_portable "${servers[@]/#/$binaries/}" "$binaries/rangedb-cli"
}

# Cargo in the workspace of the operator.
operator_cargo() { # COMMAND ARGUMENT…
    "${CARGO:-cargo}" "$1" --manifest-path "$repository/deploy/operator/Cargo.toml" --target-dir "$target_dir" --locked "${@:2}"
}

# The command-line client, without the endpoints and settings of the caller's shell.
cli() { env -u RANGEDB_ENDPOINTS -u RANGEDB_OUTPUT "$binaries/rangedb-cli" "$@"; }

# The start time of a process, which distinguishes it from a later process with the same pid.
started_at() { sed 's/.*) //' "/proc/$1/stat" 2>/dev/null | cut -d' ' -f20; }

# The pid of a running process started by `launch`; fails if there is none.
pid_of() { # FOLDER NAME
    local pid start
    { read -r pid start <"$1/$2.pid"; } 2>/dev/null || return 1
    [ -n "$start" ] && [ "$(started_at "$pid")" = "$start" ] || return 1
    echo "$pid"
}

# Starts a process in the background with its own log, and writes its pid file.
launch() { # FOLDER NAME COMMAND…
    local folder=$1 name=$2 pid
    shift 2
    if pid_of "$folder" "$name" >/dev/null; then return; fi
    # In its own session, so that Ctrl-C does not reach it.
    setsid "$@" >>"$folder/$name.log" 2>&1 </dev/null &
    pid=$!
    disown "$pid"
    # setsid replaces itself with the command, so the pid stays valid.
    echo "$pid $(started_at "$pid")" >"$folder/$name.pid"
}

# Signals a process and waits for its exit.
end_process() { # FOLDER NAME SIGNAL SECONDS
    local pid
    pid=$(pid_of "$1" "$2") || return 0
    kill "-$3" "$pid" 2>/dev/null || true
    wait_for "$4" gone "$1" "$2" || return 1
    rm -f "$1/$2.pid"
}

gone() { ! pid_of "$1" "$2" >/dev/null; }

# Waits until a command succeeds.
wait_for() { # SECONDS COMMAND…
    local deadline=$((SECONDS + $1))
    shift
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 0.1
    done
}

# Succeeds if GET http://127.0.0.1:PORT/health/ready returns 200. Uses Bash sockets, so curl is not needed.
ready() { # PORT
    local line
    { exec 9<>"/dev/tcp/127.0.0.1/$1"; } 2>/dev/null || return 1
    printf 'GET /health/ready HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&9
    read -r -t 2 line <&9 || line=
    exec 9>&- 9<&-
    [[ $line == *' 200 '* ]]
}

# Succeeds if every range has three voters, so that one node may fail.
replicated() { # GATEWAY
    local ranges count
    ranges=$(cli --endpoints "$1" --output json admin ranges list 2>/dev/null) || return 1
    count=$(grep -o '"range_id"' <<<"$ranges" | wc -l)
    [ "$count" -gt 0 ] && [ "$(grep -o '"role":"voter"' <<<"$ranges" | wc -l)" -eq $((3 * count)) ]
}

# Prints the first field of this name in a JSON document on stdin: a number, a string or a boolean.
json_field() { sed -n "s/.*\"$1\":\"\{0,1\}\([^\",}]*\).*/\1/p" | head -n 1; }

# Replaces each link to a file by the file's path in the repository, for a client's README that is packaged alone.
# shellcheck disable=SC2016 # The backticks are Markdown.
replace_links() { # README FOLDER_IN_THE_REPOSITORY
    sed -E -z -i \
        -e "s|\]\(([a-z][^:)]*)\)|](../../$2/\1)|g" \
        -e 's|\[RangeDB\]\(\.\./\.\./README.md\)|RangeDB|g' \
        -e 's|\[`?([^][`]+)`?\]\(\.\./\.\./([^)]*\1)\)|`\2` of RangeDB|g' \
        -e 's|\[([^][]+)\]\(\.\./\.\./([^)#]+)[^)]*\)|\1 (`\2` of RangeDB)|g' "$1"
}

# Copies the Python package and the .proto files, because setuptools writes files next to the sources and would
# include those of an earlier build.
copy_python_source() { # FOLDER
    mkdir -p "$1/client"
    cp -r "$repository/client/python" "$1/client/"
    cp -r "$repository/proto" "$1/"
    rm -rf "$1"/client/python/{build,src/*.egg-info}
}
