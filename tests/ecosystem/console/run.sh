#!/usr/bin/env bash
# Tests the console in Chromium against real processes on loopback. The first argument is the folder of the programs;
# further ones are files of this folder, by default all. Exits with 77 (skipped) without Node or Chromium.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
RANGEDB_BIN_DIR=$(realpath "$1")
shift
RANGEDB_NODE_TOOLS=$("$repository/deploy/node-tools.sh")
if ! RANGEDB_TEST_CHROMIUM=${RANGEDB_TEST_CHROMIUM:-$(command -v chromium || command -v chromium-browser)}; then
    say "console: skipped: chromium is missing"
    exit 77
fi
folder=$(mktemp -d)
export RANGEDB_BIN_DIR RANGEDB_NODE_TOOLS RANGEDB_TEST_CHROMIUM
export RANGEDB_CLUSTER_DIR=$folder/cluster RANGEDB_CLUSTER_PORT_OFFSET=${RANGEDB_CLUSTER_PORT_OFFSET:-1300}
trap '"$repository/deploy/cluster.sh" stop; rm -rf "$folder"' EXIT

cd "$repository/tests/ecosystem/console"
[ $# -gt 0 ] || set -- ./*.test.mjs
# One after the other: they use the same ports.
for file in "$@"; do
    TMPDIR=$folder node --test-reporter=spec "$file"
done
