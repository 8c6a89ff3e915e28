#!/usr/bin/env bash
# Runs a part of the tests. A part is a numbered list of commands, which tests/parts.sh defines. A command that fails does
# not keep the others from running, and a summary at the end says how to repeat it.
# Exits with 1 if a command failed, and otherwise with 77 if one cannot run on this machine.
set -euo pipefail
# shellcheck source=tests/support/commands.sh
. "$(dirname "${BASH_SOURCE[0]}")/support/commands.sh"
# shellcheck source=tests/parts.sh
. tests/parts.sh

usage() {
    cat <<'TEXT'
tests/run.sh PART              runs all commands of a part
tests/run.sh PART --list       prints them with their numbers
tests/run.sh PART 3 5-7 9-     runs the commands 3, 5 to 7, and all from 9 on
tests/run.sh PART 1 -- WORD    passes the rest to nextest, here to select tests by name
tests/run.sh --long            runs all parts but short and speed
tests/run.sh --slowest         lists the slowest Rust tests of the last run

The parts:
TEXT
    sed -nE 's/^part_(\w+)\(\) \{ # (.*)/\1 \2/p' tests/parts.sh | while read -r name subject; do
        printf '  %-12s %s\n' "$name" "$subject"
    done
}

is_part() { declare -F "part_$1" >/dev/null; }

# Prints words as a line for the shell.
quote() { # WORD…
    local word words=() plain='^[[:alnum:]_./:,=+-]+$'
    for word; do
        if [[ $word =~ $plain ]]; then
            words+=("$word")
        elif [[ $word =~ ^([A-Z_]+)=(.*) ]]; then
            words+=("${BASH_REMATCH[1]}=${BASH_REMATCH[2]@Q}")
        else
            words+=("${word@Q}")
        fi
    done
    echo "${words[*]}"
}

# The commands of the part by their numbers, which begin at 1.
commands=()
preparations=()
side_by_side=1

# These two are for tests/parts.sh.
run() { commands[${#commands[@]} + 1]=$(quote "$@"); }
prepare() { preparations+=("$(quote "$@")"); }

# Every slow Rust test is the first command of some part, because `faults` takes those that no subject matches.
add_slow_tests() {
    local name claimed=()
    for name in "${!slow_tests_of[@]}"; do
        is_part "$name" || die "slow_tests_of in tests/parts.sh names '$name', which is no part"
        claimed+=("${slow_tests_of[$name]}")
    done
    if [ "$part" = faults ]; then
        run slow_tests "not ($(IFS='|' && echo "${claimed[*]}"))"
    elif [ -n "${slow_tests_of[$part]:-}" ]; then
        run slow_tests "${slow_tests_of[$part]}"
    fi
}

# Fills `selected`, which has the number of each command both as index and as value.
select_commands() { # N|N-M|N-…
    local span first last number
    for span; do
        [[ $span =~ ^[1-9][0-9]*(-([1-9][0-9]*)?)?$ ]] || die "'$span' is no number of a command, nor a span such as 5-7 or 9-"
        first=${span%-*} last=${span#*-}
        last=${last:-${#commands[@]}}
        ((first <= last && last <= ${#commands[@]})) || die "$part has the commands 1 to ${#commands[@]}, and not $span"
        for ((number = first; number <= last; number++)); do selected[number]=$number; done
    done
}

execute_selected() {
    local number output options=()
    # Commands that run side by side take their ports from different slots.
    [ "$side_by_side" -eq 1 ] || options=(--max-procs="$side_by_side" --process-slot-var=RANGEDB_TEST_SLOT)
    for number in "${selected[@]}"; do
        output=at-once
        [[ $side_by_side -eq 1 || $number -eq ${selected[*]:0:1} ]] || output=at-the-end
        printf '%s\0' "$part $number" "${commands[number]}" "$results/$number" "$output"
    done | xargs --null --max-args=4 "${options[@]}" bash -euo pipefail -c '. tests/support/commands.sh; execute "$@"' run.sh
}

# Also runs after Ctrl-C and after a failed build.
summarize() {
    local number code time outcome failed=() skipped=() left=()
    say "=== summary of $part, after $(duration "$SECONDS")"
    for number in "${selected[@]}"; do
        { read -r code time <"$results/$number"; } 2>/dev/null || { left+=("$number") && continue; }
        case $code in
            0) outcome=passed ;;
            77) outcome=SKIPPED skipped+=("$number") ;;
            *) outcome=FAILED failed+=("$number") ;;
        esac
        printf '%3d  %-7s %12s  %.110s\n' "$number" "$outcome" "$time" "${commands[number]}" >&2
    done
    sort -u "$RANGEDB_TEST_SKIPPED" >&2
    rm -rf "$results"
    for number in "${failed[@]}"; do say "repeat with: tests/run.sh $part $number"; done
    [ ${#left[@]} -eq 0 ] || say "not finished; go on with: tests/run.sh $part ${left[*]}"
    [[ ${#failed[@]} -eq 0 && ${#left[@]} -eq 0 ]] || exit 1
    [ ${#skipped[@]} -eq 0 ] || { say "these cannot run on this machine: tests/run.sh $part ${skipped[*]}" && exit 77; }
    say "=== $part passed"
}

run_part() { # [--list | NUMBER…] [-- NEXTEST_ARGUMENT…]
    local spans=() number preparation
    is_part "$part" || die "there is no part '$part'; 'tests/run.sh --help' lists them"
    add_slow_tests
    "part_$part"
    if [ "${1:-}" = --list ]; then
        for number in "${!commands[@]}"; do printf '%3d  %s\n' "$number" "${commands[number]}"; done
        return
    fi
    while [[ $# -gt 0 && $1 != -- ]]; do spans+=("$1") && shift; done
    selected=()
    select_commands "${spans[@]:-1-}"

    results=$(mktemp -d)
    RANGEDB_TEST_NEXTEST_ARGUMENTS=$(quote "${@:2}")
    export RANGEDB_TEST_NEXTEST_ARGUMENTS RANGEDB_TEST_SKIPPED=$results/skipped
    touch "$RANGEDB_TEST_SKIPPED"
    trap summarize EXIT
    for preparation in "${preparations[@]}"; do eval "$preparation"; done
    execute_selected
}

run_long_parts() {
    local name failed=() skipped=()
    trap 'exit 130' INT
    for name in $(compgen -A function part_ | sed 's/^part_//' | grep -vxE 'short|speed'); do
        tests/run.sh "$name" || if [ $? -eq 77 ]; then skipped+=("$name"); else failed+=("$name"); fi
    done
    [ ${#skipped[@]} -eq 0 ] || say "=== parts with commands that cannot run on this machine: ${skipped[*]}"
    [ ${#failed[@]} -eq 0 ] || die "these parts failed, and each has its summary above: ${failed[*]}"
    [ ${#skipped[@]} -eq 0 ] || exit 77
}

# nextest writes its report below `target`, wherever cargo builds.
list_slowest() { # COUNT
    local report=target/nextest/default/junit.xml
    [ -f "$report" ] || die "no durations are recorded; run 'make test' first"
    sed -nE 's/.*<testcase name="([^"]*)" classname="([^"]*)".* time="([^"]*)".*/\3 s \2 \1/p' "$report" |
        LC_ALL=C sort -rn | sed -n "1,$1p"
}

part=${1:---help}
case $part in
    --help | -h) usage ;;
    --long) run_long_parts ;;
    --slowest) list_slowest "${2:-30}" ;;
    *) run_part "${@:2}" ;;
esac
