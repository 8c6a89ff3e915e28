#!/usr/bin/env bash
# Prints the folder `node_modules` with the Node tools for lints, packages and tests in browsers, and installs them first
# if they are missing. Exits with 77 if that is not possible because Node is missing or no registry can be reached.
set -euo pipefail
manifests=$(dirname "${BASH_SOURCE[0]}")/node-tools
tools=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/node-tools

skip() {
    echo "the Node tools cannot be installed: $*" >&2
    exit 77
}

command -v npm >/dev/null || skip "npm is missing"
node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' || skip "they need Node 26 or later"
mkdir -p "$tools"
# Several checkouts share the folder.
exec 9>"$tools/lock"
flock 9
if ! cmp -s "$manifests/package-lock.json" "$tools/node_modules/installed.json"; then
    timeout 120 npm view --silent --fetch-retries 1 typescript version >/dev/null || skip "no registry can be reached"
    cp "$manifests"/{package.json,package-lock.json} "$tools/"
    (cd "$tools" && npm ci --loglevel error --include=dev --ignore-scripts --no-audit --no-fund >&2)
    cp "$manifests/package-lock.json" "$tools/node_modules/installed.json"
fi
echo "$tools/node_modules"
