#!/usr/bin/env bash
# Checks `openapi.json` from outside, against a `dev` on loopback: a generated TypeScript client is compiled in strict
# mode and run, and schemathesis sends generated requests for RANGEDB_TEST_SECONDS. The argument is the folder of the
# programs. Exits with 77 (skipped) without npm or a package index.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
programs=$(realpath "$1")
seconds=${RANGEDB_TEST_SECONDS:-300}

skip() {
    say "openapi: skipped: $*"
    exit 77
}

command -v npm >/dev/null || skip "npm is missing"
folder=$(mktemp -d)
trap 'end_process "$folder" dev TERM 15; rm -rf "$folder"' EXIT
cp "$repository"/tests/ecosystem/openapi/* "$folder"
cd "$folder"
python3 -m venv venv
timeout 600 venv/bin/pip install --quiet --disable-pip-version-check --retries 1 --requirement requirements.txt ||
    skip "schemathesis cannot be installed"
timeout 600 npm install --silent --no-audit --no-fund --ignore-scripts || skip "the npm packages cannot be installed"

launch "$folder" dev "$programs/rangedb-cli" dev --data-dir data --listen 127.0.0.1:0 --http-listen 127.0.0.1:0
wait_for 120 grep -q '^ready ' dev.log || die "dev did not start: $(tail -n 5 dev.log)"
url=http://$(sed -n 's/^ready .*http=\([^ ]*\).*/\1/p' dev.log)

say "openapi: the TypeScript client"
node_modules/.bin/openapi-typescript "$url/openapi.json" --output schema.d.ts
node_modules/.bin/tsc --strict --noUncheckedIndexedAccess --target es2022 --module nodenext client.ts
timeout 120 node client.js "$url"

say "openapi: schemathesis"
PYTHONPATH=. timeout $((seconds + 900)) venv/bin/schemathesis run "$url/openapi.json" --max-time "$seconds" \
    --max-redirects 0 ${RANGEDB_TEST_SEED:+--seed "$RANGEDB_TEST_SEED"}
pid_of "$folder" dev >/dev/null || die "dev has ended: $(tail -n 5 dev.log)"
