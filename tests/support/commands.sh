# The functions that the commands in tests/parts.sh may use; sourced, never executed. Each command has a shell of its own,
# in the root folder of the repository, which ends at the first error.
# shellcheck shell=bash
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../deploy/lib.sh"
cd "$repository" || exit
programs=$(realpath -m "$target_dir/debug")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb
# These tests start the real programs of the previous release.
previous_release_tests='test(/::previous_release::/)'

duration() { echo "$(($1 / 60)) min $(($1 % 60)) s"; }

# Runs a command for tests/run.sh, and writes its exit code and duration to a file.
execute() { # TITLE COMMAND FILE at-once|at-the-end
    local code
    trap 'exit 130' INT
    if [ "$4" = at-the-end ]; then
        log=$(mktemp)
        exec {stderr}>&2 >"$log" 2>&1
        trap 'cat "$log" >&"$stderr"; rm "$log"' EXIT
    fi
    say "=== $1: $2"
    # Not `|| code=$?`, which would switch off -e in the subshell.
    set +e
    (set -e; eval "$2")
    code=$?
    echo "$code $(duration "$SECONDS")" >"$3"
    [[ $code -eq 0 || $code -eq 77 ]] || say "=== $1 FAILED with exit code $code"
}

# For the summary. Unlike the exit code 77, this does not fail in continuous integration.
note_skipped() { echo "SKIPPED: $*" >>"$RANGEDB_TEST_SKIPPED"; }

cargo() { command "${CARGO:-cargo}" "$@"; }

# Always the whole workspace with its tests: another selection has other features, and compiles much again.
build_tests() { # PROFILE
    [ "${RANGEDB_TEST_BUILT:-}" != "$1" ] || return 0
    cargo build --workspace --locked --profile "$1" --bins --examples --tests
    # Later commands neither wait for cargo's lock nor replace programs that are in use.
    export RANGEDB_TEST_BUILT=$1
}

# Rust tests. A FILTER is a filterset of nextest.

# The filter for the tests that a file in tests/support/tiers lists.
listed() { grep -vE '^(#|$)' "tests/support/tiers/$1.txt" | sed 's/.*/(&)/' | paste -sd '|'; }

has_minio() { PATH=$PATH:$cache/minio/bin command -v minio >/dev/null; }
has_rclone() { [ -x "$cache/rclone/bin/rclone" ]; }

note_missing_stores() {
    has_minio || note_skipped "BACKUPS WERE NOT TESTED WITH S3. Install minio, or micromamba"
    has_rclone || note_skipped "backups were not tested with rclone. Install micromamba"
}

# The filter for the tests whose programs are there.
available() {
    local filter="not $previous_release_tests"
    has_minio || filter+=" & not ($(listed s3))"
    has_rclone || filter+=" & not test(a_server_that_ignores_conditions)"
    echo "$filter"
}

nextest() { # ARGUMENT…
    eval "set -- \"\$@\" ${RANGEDB_TEST_NEXTEST_ARGUMENTS:-}"
    cargo nextest run --workspace --locked --cargo-profile "${RANGEDB_TEST_BUILT:-dev}" "$@"
}

short_tests() {
    nextest -E "not ($(listed slow)) & $(available)"
    cargo test --workspace --locked --doc --quiet
}

slow_tests() { # FILTER
    build_tests dev
    # The part `model` runs all of the model of transactions, with an optimised build.
    nextest -E "($(listed slow)) & ($1) & not test(transaction::model) & $(available)"
}

# One test at a time, with its output, and for up to half an hour.
alone() { # FILTER
    nextest --profile long --no-capture -E "($1) & $(available)"
}

speed_tests() { alone "$(listed speed)"; }

# Prefixes of other commands

after_setup() { # PURPOSE COMMAND…
    deploy/setup.sh "$1"
    "${@:2}"
}

after_build() { # dev|release COMMAND…
    if [ "$1" = release ]; then build; else build_tests "$1"; fi
    "${@:2}"
}

# Not 77, because the clone of continuous integration may be shallow.
with_history() { # COMMAND…
    if git cat-file -e "$previous_release^{commit}" 2>/dev/null; then
        "$@"
    else
        note_skipped "tests that need the previous release, which this clone lacks; 'git fetch --unshallow' gets it"
    fi
}

with_previous_release() { # COMMAND…
    RANGEDB_PREVIOUS_BIN_DIR=$(deploy/build-commit.sh "$previous_release")
    RANGEDB_PREVIOUS_BIN_DIR=$RANGEDB_PREVIOUS_BIN_DIR "$@"
}

with_released_manual() { # COMMAND…
    local manual
    manual=$(realpath -m "$target_dir/released-manual")
    rm -rf "$manual"
    mkdir -p "$manual"
    tests/interface/programs/run.sh "$programs" extract "$manual"
    RANGEDB_TEST_MANUAL=$manual "$@"
}

with_operator() { # COMMAND…
    operator_cargo build --profile operator
    RANGEDB_TEST_OPERATOR=$target_dir/operator/rangedb-operator "$@"
}

with_packages() { # package|release COMMAND…
    make --no-print-directory "$1"
    RANGEDB_TEST_INPUTS=$(realpath "${RANGEDB_DIST_DIR:-dist}") "${@:2}"
}

# Commands that the Makefile has too

simulate() { # ARGUMENT…
    cargo run --locked --profile checked -p rangedb-sim --features planted-bugs -- "$@"
}

reference() { # [--write]
    build_tests dev
    RANGEDB_BIN_DIR=$programs PYTHONPATH=tests/support python3 -B tests/interface/reference/main.py "$@"
}

check_operator() {
    operator_cargo clippy --profile operator --all-targets -- -D warnings
    operator_cargo test --profile operator --quiet
}
