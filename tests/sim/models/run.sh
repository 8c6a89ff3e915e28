#!/usr/bin/env bash
# Checks the models with spin: no violation within the bounds, and one for each planted bug.
# Usage: tests/sim/models/run.sh [short|long] [MODEL]
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
form=${1:-long}
[[ $form = short || $form = long ]] || die "usage: tests/sim/models/run.sh [short|long] [MODEL]"
only=${2:-}
[ -z "$only" ] || grep -qE "^check holds $only " "${BASH_SOURCE[0]}" ||
    die "there is no model '$only'; docs/internals/models.md lists them"
command -v spin >/dev/null || die "spin is not installed; run 'deploy/setup.sh model'"
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

number_in() { # FILE PATTERN_WITH_A_GROUP
    sed -nE "s#^.*$2.*\$#\\1#p" "$repository/$1" | grep . || die "$1 has no line with '$2'"
}
milliseconds_of() { # CONSTANT
    number_in placement/src/consensus/lease.rs "const $1: Duration = Duration::from_millis\\(([0-9]+)\\);"
}
lease_ms=$(milliseconds_of LEASE_LENGTH)
wait_ms=$(milliseconds_of SUCCESSOR_WAIT)
margin_parts=$(number_in storage-node/replica/src/options.rs 'promise - promise / ([0-9]+)')

optimisation=-O0
hash_bits=20

compile() { # MODEL DEFINITION…
    model=$1
    shift
    bounds=$*
    spin -a "-DLEASE_MS=$lease_ms" "-DWAIT_MS=$wait_ms" "-DMARGIN_PARTS=$margin_parts" "${@/#/-D}" \
        "$repository/tests/sim/models/$model.pml"
    gcc -w "$optimisation" -DSAFETY -DNOREDUCE -o pan pan.c
}

verify() { # holds|fails [PLANTED_BUG]
    local expected=$1 found=unknown what="$model $bounds${2:+ $2}"
    env ${2:+"$2=1"} ./pan "-w$hash_bits" -m100000 >result || true
    if grep -q 'assertion violated' result; then
        found=fails
    elif grep -q 'errors: 0' result && ! grep -qE 'too small|not completed' result; then
        found=holds
    fi
    [ "$found" = "$expected" ] || die "for $what the expected result is '$expected', but spin says: $(cat result)"
    say "$what: $found, $(awk '/states, stored/ { print $1 }' result) states"
}

is_selected() { [[ -z $only || $only = "$1" ]]; }

check() { # holds|fails MODEL DEFINITION…
    is_selected "$2" || return 0
    compile "${@:2}"
    verify "$1"
}

# For a model whose bugs are planted when its verifier starts (planted.pml).
check_with_bugs() { # MODEL DEFINITION…
    is_selected "$1" || return 0
    check holds "$@"
    local bugs bug
    mapfile -t bugs < <(grep -oP 'plant\(\KBUG_\w+' "$repository/tests/sim/models/$1.pml")
    [ ${#bugs[@]} -gt 0 ] || die "$1.pml plants no bug"
    for bug in "${bugs[@]}"; do verify fails "$bug"; done
}

check holds oracle_lease TICKS=1
check fails oracle_lease TICKS=1 BUG_NO_WAIT
optimisation=-O1 check_with_bugs node_support TICKS=2 TERMS=2 EPOCHS=2
check_with_bugs range_lease TICKS=1 TERMS=2
check_with_bugs split_merge ENTRIES=3
check_with_bugs rejoining TERMS=2 ENTRIES=3 FAILURES=2
[ "$form" = long ] || exit 0

# Fine ticks check the margin between lease and wait. Faults need more states, and get coarser ones.
check holds oracle_lease TICKS=5
check holds oracle_lease TICKS=1 FAULT_RESTARTS
check holds oracle_lease TICKS=1 FAULT_MEMBERS
check holds oracle_lease TICKS=2 FAULT_UPGRADE
check holds oracle_lease TICKS=2 FAULT_RECOVERY
check holds oracle_lease TICKS=1 FAULT_LENGTHS FAULT_RECOVERY

check fails oracle_lease TICKS=5 BUG_NO_MARGIN
check fails oracle_lease TICKS=1 BUG_ROUND_REPLACES_WAIT
check fails oracle_lease TICKS=1 BUG_LEASE_FROM_THE_ANSWER
check fails oracle_lease TICKS=1 BUG_CLOCK_STOPS_IN_SUSPENSION
check fails oracle_lease TICKS=1 FAULT_RESTARTS BUG_RESTARTED_MEMBER_DOES_NOT_WAIT
check fails oracle_lease TICKS=1 FAULT_MEMBERS BUG_SOLE_VOTER_DOES_NOT_WAIT
check fails oracle_lease TICKS=1 FAULT_RECOVERY BUG_SOLE_VOTER_DOES_NOT_WAIT
check fails oracle_lease TICKS=1 FAULT_UPGRADE BUG_LEASE_AT_LEVEL_1
check fails oracle_lease TICKS=1 FAULT_UPGRADE BUG_LEVEL_READ_AFTER_THE_ROUND
check fails oracle_lease TICKS=1 FAULT_LENGTHS BUG_LENGTH_IGNORED
check fails oracle_lease TICKS=1 FAULT_LENGTHS BUG_LENGTH_USED_BEFORE_COMMIT
check fails oracle_lease TICKS=1 FAULT_LENGTHS BUG_LOWERED_DURING_OWN_LEASE
check fails oracle_lease TICKS=1 FAULT_LENGTHS FAULT_RESTARTS BUG_LOWERED_DURING_WAIT
check fails oracle_lease TICKS=1 FAULT_LENGTHS FAULT_RECOVERY BUG_RECOVERED_LENGTH_TRUSTED

optimisation=-O1
hash_bits=24
check holds node_support TICKS=2 TERMS=3 EPOCHS=3
check holds range_lease TICKS=2 TERMS=3
check holds split_merge ENTRIES=4
check holds rejoining TERMS=3 ENTRIES=4 FAILURES=3
