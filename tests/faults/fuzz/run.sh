#!/usr/bin/env bash
# Fuzzes the named targets, or all, for RANGEDB_TEST_SECONDS each (default: 60). The corpus and the inputs that fail stay
# in fuzz/inputs of the target folder. `run.sh TARGET FILE` repeats one input.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
input=
[ ! -f "${2:-}" ] || input=$(realpath "$2")
cd "$repository"
mapfile -t targets < <(basename -s .rs tests/faults/fuzz/targets/*.rs)
[ $# -eq 0 ] || targets=("$@")

deploy/configure-cargo.sh
cargo fuzz --version >/dev/null 2>&1 || cargo install --locked --debug cargo-fuzz
# The versions of the workspace. Cargo adds libFuzzer, and removes what is not needed.
cp Cargo.lock tests/faults/fuzz/Cargo.lock
CARGO_TARGET_DIR=$(realpath -m "$target_dir/fuzz")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export CARGO_TARGET_DIR

# A sanitizer needs a nightly toolchain, and our code has no unsafe parsers. CARGO_ENCODED_RUSTFLAGS would
# override the flags that instrument the code.
fuzz() { # COMMAND ARGUMENT…
    env -u RUSTFLAGS -u CARGO_ENCODED_RUSTFLAGS "${CARGO:-cargo}" fuzz "$1" --dev --sanitizer none \
        --fuzz-dir tests/faults/fuzz "${@:2}"
}

if [ -n "$input" ]; then
    fuzz run "$1" "$input"
    exit
fi
failed=()
for target in "${targets[@]}"; do
    folder=$CARGO_TARGET_DIR/inputs/$target
    mkdir -p "$folder/corpus"
    fuzz build "$target"
    say "--- fuzzing $target"
    TMPDIR=$scratch RANGEDB_FUZZ_FOLDER=$folder fuzz run "$target" "$folder/corpus" -- -dict="$folder/words.dict" \
        -artifact_prefix="$folder/" -max_total_time="${RANGEDB_TEST_SECONDS:-60}" -max_len=4096 -timeout=60 \
        -rss_limit_mb=1024 -verbosity=0 -print_funcs=0 -print_final_stats=1 || failed+=("$target")
done
[ ${#failed[@]} -eq 0 ] || die "failed: ${failed[*]}; the inputs are in $CARGO_TARGET_DIR/inputs"
