#!/usr/bin/env bash
# Counts the functions that our crates emit for `make run`, and fails if they are too many. The time of a build grows with
# that number; docs/internals/building.md shows how to lower it.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

limit=250000

cd "$repository"
# Cargo names the libraries of this build. Its folder may also hold those of other builds.
counts=$("${CARGO:-cargo}" build --bin rangedb-cli --locked --message-format json-render-diagnostics |
    jq --raw-output 'select(.reason == "compiler-artifact" and (.package_id | startswith("path+")))
        | .target.name + " " + (.filenames[] | select(endswith(".rlib")))' |
    while read -r crate library; do
        printf '%7d %s\n' "$(nm --defined-only --quiet "$library" | grep -c ' [tTW] ')" "$crate"
    done | sort -n)
total=$(awk '{ sum += $1 } END { print sum }' <<<"$counts")
printf '%s\n%7d functions in all\n' "$counts" "$total"
((total > 0)) || die "found no functions in the libraries of this build"
((total < limit)) || die "our crates must emit fewer than $limit functions; see 'Compile less' in docs/internals/building.md"
