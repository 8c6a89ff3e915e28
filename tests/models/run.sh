#!/usr/bin/env bash
# Checks the model of the oracle's lease with spin: no violation under each fault, and one for each planted bug.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../deploy/lib.sh"
command -v spin >/dev/null || die "spin is not installed; run 'deploy/setup.sh model'"
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

milliseconds_of() { # CONSTANT
    sed -nE "s/^.*const $1: Duration = Duration::from_millis\(([0-9]+)\);$/\1/p" \
        "$repository/placement/src/consensus/lease.rs" | grep . || die "lease.rs has no constant $1"
}
lease_ms=$(milliseconds_of LEASE_LENGTH)
wait_ms=$(milliseconds_of SUCCESSOR_WAIT)

check() { # holds|fails DEFINITION…
    local expected=$1 found=unknown
    shift
    spin -a "-DLEASE_MS=$lease_ms" "-DWAIT_MS=$wait_ms" "${@/#/-D}" "$repository/tests/models/oracle_lease.pml"
    gcc -w -DSAFETY -DNOREDUCE -o pan pan.c
    ./pan -w20 >result || true
    if grep -q 'assertion violated' result; then
        found=fails
    elif grep -q 'errors: 0' result && ! grep -qE 'too small|not completed' result; then
        found=holds
    fi
    [ "$found" = "$expected" ] || die "with $* the expected result is '$expected', but spin says: $(cat result)"
    say "$*: $found, $(awk '/states, stored/ { print $1 }' result) states"
}

# Fine ticks check the margin between lease and wait. Faults need more states, and get coarser ones.
check holds TICKS=5
check holds TICKS=1 FAULT_RESTARTS
check holds TICKS=1 FAULT_MEMBERS
check holds TICKS=2 FAULT_UPGRADE
check holds TICKS=2 FAULT_RECOVERY

check fails TICKS=5 BUG_NO_MARGIN
check fails TICKS=1 BUG_NO_WAIT
check fails TICKS=1 BUG_ROUND_REPLACES_WAIT
check fails TICKS=1 BUG_LEASE_FROM_THE_ANSWER
check fails TICKS=1 BUG_CLOCK_STOPS_IN_SUSPENSION
check fails TICKS=1 FAULT_RESTARTS BUG_RESTARTED_MEMBER_DOES_NOT_WAIT
check fails TICKS=1 FAULT_MEMBERS BUG_SOLE_VOTER_DOES_NOT_WAIT
check fails TICKS=1 FAULT_RECOVERY BUG_SOLE_VOTER_DOES_NOT_WAIT
check fails TICKS=1 FAULT_UPGRADE BUG_LEASE_AT_LEVEL_1
check fails TICKS=1 FAULT_UPGRADE BUG_LEVEL_READ_AFTER_THE_ROUND
