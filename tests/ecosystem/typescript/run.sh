#!/usr/bin/env bash
# Packs the TypeScript client, installs it outside the checkout, and tests it against real processes. The first argument
# is the folder of the programs; further ones name files of tests (default: all that end in .test.mjs). Exits with 77
# (skipped) if the Node tools cannot be installed.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
RANGEDB_BIN_DIR=$(realpath "$1")
RANGEDB_NODE_TOOLS=$("$repository/deploy/node-tools.sh")
export RANGEDB_BIN_DIR RANGEDB_NODE_TOOLS
shift

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
package=$("$repository/deploy/npm-package.sh" "$folder")
suite=$folder/ecosystem/typescript
mkdir -p "$suite" "$folder/support"
cp "$repository/tests/support/launcher.mjs" "$folder/support/"
cp "$repository"/tests/ecosystem/{typescript/*.{mjs,ts},scenarios/{scenarios.json,proxy.mjs}} "$suite/"
cd "$suite"
echo '{"private": true, "type": "module"}' >package.json
npm install --loglevel error --offline --no-audit --no-fund "$package" >/dev/null

[ $# -gt 0 ] || set -- ./*.test.mjs
# All files run in one process, so that they share one database; two at a time, because many tests wait for an expiry.
cat >all.mjs <<'NODE'
import { describe } from "node:test";

describe("rangedb", { concurrency: 2 }, async () => {
  for (const file of process.argv.slice(2)) await import(`./${file}`);
});
NODE
# The files of the servers are removed with the folder.
TMPDIR=$folder timeout --kill-after 30 600 node --test-reporter spec all.mjs "$@"
