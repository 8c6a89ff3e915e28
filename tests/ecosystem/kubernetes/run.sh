#!/usr/bin/env bash
# Tests the Helm chart. Exits with 77 (skipped) if the test cannot run on this machine.
#   run.sh test_values                   lints and renders the chart; needs no cluster
#   run.sh SCRIPT PROGRAMS [ARGUMENT…]   runs SCRIPT.py of this folder on a Kubernetes control plane; needs root
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
script=$1
export PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
export PYTHONPATH=$repository/tests/support:$repository/tests/ecosystem/etcd:$repository/tests/ecosystem/kubernetes
[[ $script == *.py ]] || script=$repository/tests/ecosystem/kubernetes/$script.py

skip() {
    say "$(basename "$script"): skipped: $*"
    exit 77
}

"$repository/deploy/setup.sh" helm || skip "helm cannot be installed; that needs micromamba"
[ "$1" != test_values ] || exec python3 "$script" "${@:2}"

RANGEDB_BIN_DIR=$(realpath "$2")
# When the test ends, so do all processes in its namespaces.
isolate=(unshare --net --mount --pid --fork --kill-child --mount-proc)
"${isolate[@]}" ip link add name pods type bridge || skip "it needs root, namespaces and the program ip"
"$repository/deploy/setup.sh" etcd
"$repository/deploy/setup.sh" kubernetes
TMPDIR=$(mktemp -d)
export RANGEDB_BIN_DIR TMPDIR
"${isolate[@]}" python3 "$script" "${@:3}" &
# `unshare` ignores SIGINT and SIGTERM.
trap 'jobs -p | xargs -r kill -KILL; wait; rm -rf "$TMPDIR"' EXIT
wait $!
