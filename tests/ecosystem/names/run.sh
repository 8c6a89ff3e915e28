#!/usr/bin/env bash
# Tests connections by name with the system's resolver, in namespaces that have only loopback addresses.
#   run.sh PROGRAMS [ARGUMENT…]   PROGRAMS is a folder such as target/debug; the arguments are for pytest
# Exits with 77 (skipped) if it cannot run on this machine.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
RANGEDB_BIN_DIR=$(realpath "$1")
suite=$repository/tests/ecosystem/names

work=$(mktemp -d)
# `unshare` ignores SIGINT and SIGTERM.
trap 'jobs -p | xargs -r kill -KILL; wait; rm -rf "$work"' EXIT
# The addresses are those of name_servers.py. The resolver's timeouts are the default ones.
printf 'nameserver %s\n' 127.0.53.1 127.0.53.2 >"$work/resolv.conf"
echo 'hosts: files dns' >"$work/nsswitch.conf"

# When the tests end, so do all processes in their namespaces. A cache of the machine must not answer for the names.
# shellcheck disable=SC2016 # The inner shell expands them.
isolate=(unshare --user --map-root-user --net --mount --pid --fork --kill-child --mount-proc sh -ec '
    ip link set lo up
    for file in resolv.conf nsswitch.conf; do mount --bind "$0/$file" "/etc/$file"; done
    if [ -d /var/run/nscd ]; then mount -t tmpfs none /var/run/nscd; fi
    exec "$@"' "$work")
if ! "${isolate[@]}" true; then
    say "names: skipped: it needs user namespaces and the program ip"
    exit 77
fi

tools=$("$repository/deploy/python-tools.sh")
go_tools=$("$repository/deploy/go-tools.sh")
package=$("$repository/deploy/npm-package.sh" "$work")
mkdir -p "$work/node_modules/rangedb"
tar -xzf "$package" -C "$work/node_modules/rangedb" --strip-components 1
cp "$suite/client.mjs" "$work/"
copy_python_source "$work/source"
"$tools/pip" install --quiet --disable-pip-version-check --no-index --no-deps --no-build-isolation --no-compile \
    --target "$work/client" "$work/source/client/python" --root-user-action ignore

export RANGEDB_BIN_DIR PYTHONPATH=$work/client:$repository/tests/support TMPDIR=$work NODE_CLIENT=$work/client.mjs
export PATH=$go_tools:$PATH:${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/minio/bin
unset RES_OPTIONS LOCALDOMAIN HOSTALIASES
"${isolate[@]}" "$tools/python" -uB -m pytest -q -rs -p no:cacheprovider "$suite/test_names.py" "${@:2}" &
wait $!
