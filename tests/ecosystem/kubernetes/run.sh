#!/usr/bin/env bash
# Tests the Helm chart and the operator. Exits with 77 (skipped) if the test cannot run on this machine.
#   run.sh test_values               lints and renders the chart; needs no cluster
#   run.sh SCRIPT PROGRAMS [NAME…]   runs the tests of SCRIPT.py on three kubelets, in the box of ../containers; needs root
#   run.sh bed PROGRAMS              starts that cluster and keeps it
# RANGEDB_TEST_BED           the pid that `run.sh bed` has printed: the tests use that cluster
# RANGEDB_PREVIOUS_BIN_DIR   the programs of the previous release
# RANGEDB_TEST_OPERATOR      the operator's program
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
script=$1
box=$repository/tests/ecosystem/containers

skip() {
    say "$script: skipped: $*"
    exit 77
}

if [ "$script" = test_values ]; then
    "$repository/deploy/setup.sh" helm || skip "helm cannot be installed; that needs micromamba"
    exec python3 -B -u "$repository/tests/ecosystem/kubernetes/test_values.py" "${@:2}"
fi

test=(env PYTHONPATH=/inputs/python:/usr/lib/grpc:/source/tests/ecosystem/containers
    "RANGEDB_TEST_SEED=${RANGEDB_TEST_SEED:-$RANDOM}"
    /python/bin/python3 -B -u "/source/tests/ecosystem/kubernetes/$script.py" "${@:3}")
[ -z "${RANGEDB_TEST_BED:-}" ] || exec "$box/enter.sh" "$RANGEDB_TEST_BED" "${test[@]}"

unshare --net --mount unshare --user true || skip "it needs root and user namespaces"
hash apt-get micromamba ip /usr/bin/python3 || skip "it needs apt-get, micromamba, ip and Python"
tools=$("$repository/deploy/python-tools.sh")
inputs=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$inputs"' EXIT
chmod 755 "$inputs"
add() { ln -L "$@" 2>/dev/null || cp "$@"; }

copy_python_source "$inputs/source"
"$tools/pip" install --quiet --disable-pip-version-check --no-index --no-deps --no-build-isolation \
    --target "$inputs/python" "$inputs/source/client/python"
if [ -n "${RANGEDB_PREVIOUS_BIN_DIR:-}" ]; then
    mkdir "$inputs/previous"
    add "$RANGEDB_PREVIOUS_BIN_DIR"/rangedb-* "$inputs/previous"
    git -C "$repository" archive "$previous_release" deploy Dockerfile | tar -x -C "$inputs/previous"
fi
[ -z "${RANGEDB_TEST_OPERATOR:-}" ] || add "$RANGEDB_TEST_OPERATOR" "$inputs/rangedb-operator"
RANGEDB_TEST_INPUTS=$inputs "$box/box.sh" "$2" "${test[@]}" &
wait $!
