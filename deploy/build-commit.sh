#!/usr/bin/env bash
# Builds the four programs of an earlier commit from git, unoptimised, and prints the folder that holds them.
# They are kept in the cache folder, so each commit is built once.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

[ $# -eq 1 ] || die "usage: build-commit.sh COMMIT"
commit=$(git -C "$repository" rev-parse --quiet --verify "$1^{commit}") ||
    die "this clone has no commit $1; 'git fetch --unshallow' gets the whole history"
releases=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/releases
programs=$releases/${commit:0:7}

# Tests that run at the same time share the folder of the source.
mkdir -p "$releases"
exec 9>"$releases/lock"
! command -v flock >/dev/null || flock 9

if [ ! -d "$programs" ]; then
    source=$releases/source
    rm -rf "$source" "$programs.partial"
    mkdir -p "$source" "$programs.partial"
    # Cargo compares times of files, so these get the present time and not that of the commit.
    git -C "$repository" archive "$commit" | tar -x -m -C "$source"
    "$repository/deploy/configure-cargo.sh" 9>&-
    # Earlier commits choose jemalloc's settings while they compile it.
    grep -v JEMALLOC_OVERRIDE "$repository/.cargo/local.toml" >"$releases/local.toml"
    (
        cd "$source"
        CARGO_TARGET_DIR=$releases/target CARGO_INCREMENTAL=0 "${CARGO:-cargo}" build --locked --bins \
            --config "$releases/local.toml" \
            --config 'profile.dev.opt-level=0' --config 'profile.dev.debug=false' \
            --config 'profile.dev.package."*".opt-level=0' \
            --config 'profile.dev.package.argon2.opt-level=1' \
            -p rangedb-cli -p rangedb-placement -p rangedb-storage-node -p rangedb-gateway </dev/null >&2 9>&-
    )
    for program in rangedb-cli "${servers[@]}"; do
        cp "$releases/target/debug/$program" "$programs.partial/"
    done
    mv "$programs.partial" "$programs"
    rm -rf "$source"
fi
echo "$programs"
