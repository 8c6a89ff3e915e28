#!/usr/bin/env bash
# Compiles the TypeScript client, and writes its npm package to the folder in the argument (default: dist/). Needs only
# Node and npm. Exits with 77 if the Node tools cannot be installed.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
out=$(realpath -m "${1:-$repository/dist}")
tools=$("$repository/deploy/node-tools.sh")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

cp -r "$repository"/client/typescript/{package.json,README.md,src,tsconfig.json} "$repository/LICENSE" "$work/"
replace_links "$work/README.md" client/typescript
mkdir -p "$out"
cd "$work"
tsc=("$tools/.bin/tsc" --project . --typeRoots "$tools/@types" --noEmit false)
"${tsc[@]}" >&2
"${tsc[@]}" --module commonjs --verbatimModuleSyntax false --outDir dist/commonjs >&2
echo '{"type": "commonjs", "sideEffects": false}' >dist/commonjs/package.json
package=$(npm pack --loglevel error --pack-destination "$out")
echo "$out/$package"
