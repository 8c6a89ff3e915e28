#!/usr/bin/env bash
# Runs a script of this folder in namespaces of its own, which have no route out.
#   run.sh SCRIPT PROGRAMS [ARGUMENT…]   runs SCRIPT.py with the rangedb-cli of the folder PROGRAMS
# Exits with 77 (skipped) if it cannot run on this machine.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
script=$1
RANGEDB_BIN_DIR=$(realpath "$2")

skip() {
    say "distance $script: skipped: $*"
    exit 77
}

# When the script ends, so do all processes in its namespaces.
isolate=(unshare --net --mount --pid --fork --kill-child --mount-proc)
[ "$(id -u)" -eq 0 ] || isolate+=(--map-root-user)
"${isolate[@]}" ip tuntap add mode tun || skip "it needs namespaces, /dev/net/tun and the program ip"
tools=$("$repository/deploy/python-tools.sh")

work=$(mktemp -d)
# `unshare` ignores SIGINT and SIGTERM.
trap 'jobs -p | xargs -r kill -KILL; wait; rm -rf "$work"' EXIT
copy_python_source "$work/source"
"$tools/pip" install --quiet --disable-pip-version-check --no-index --no-deps --no-build-isolation --no-compile \
    --target "$work/client" "$work/source/client/python" --root-user-action ignore

export RANGEDB_BIN_DIR PYTHONPATH=$work/client:$repository/tests/support:$repository/tests/ecosystem/etcd
unset grpc_proxy https_proxy http_proxy
# The data is in memory, so that only the network counts.
mkdir "$work/data"
# shellcheck disable=SC2016 # The inner shell expands them.
TMPDIR=$work/data "${isolate[@]}" sh -c 'mount -t tmpfs data "$TMPDIR" && exec "$@"' sh \
    "$tools/python" -uB "$repository/tests/ecosystem/distance/$script.py" "${@:3}" &
wait $!
