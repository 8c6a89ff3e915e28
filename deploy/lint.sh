#!/usr/bin/env bash
# Lints the shell, Python, TypeScript, JavaScript, CSS and Go files and the workflows, and checks the types of the clients
# and the console. Exits with 77 (skipped) if the Python, Node or Go tools cannot be installed.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
cd "$repository"

scripts=()
while IFS= read -r -d '' file; do
    [ -f "$file" ] || continue
    first_line=
    [ ! -x "$file" ] && [[ $file == *.* ]] || read -r first_line <"$file" || true
    if [[ $file == *.sh || $first_line == '#!'*sh ]]; then scripts+=("$file"); fi
done < <(git ls-files -z --cached --others --exclude-standard)
shellcheck --external-sources "${scripts[@]}"

if actionlint=$(PATH=$PATH:${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/actionlint/bin command -v actionlint); then
    "$actionlint" .github/workflows/*.yml
else
    say "SKIPPED: the workflows were not linted. Install actionlint, or micromamba"
fi

tools=$(deploy/python-tools.sh)
"$tools/ruff" check --quiet --no-cache
"$tools/ruff" format --check --quiet --no-cache

# The client imports generated modules, so its types are checked in a built package.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
copy_python_source "$work/source"
"$tools/pip" install --quiet --disable-pip-version-check --no-index --no-deps --no-build-isolation --no-compile \
    --target "$work/built" "$work/source/client/python"
cd "$work/built"
"$tools/mypy" --config-file "$repository/client/python/pyproject.toml" rangedb "$repository/client/python/examples"
MYPYPATH=$repository/tests/support "$tools/mypy" --strict --follow-imports silent --untyped-calls-exclude launcher \
    "$repository/tests/interface/reference"
MYPYPATH=$repository/tests/support:$repository/tests/ecosystem/etcd "$tools/mypy" --strict --follow-imports silent \
    --config-file "$repository/client/python/pyproject.toml" --untyped-calls-exclude launcher \
    "$repository"/tests/ecosystem/{distance,names}
for folder in programs manual; do
    MYPYPATH=$repository/tests/support "$tools/mypy" --strict --follow-imports silent --untyped-calls-exclude launcher \
        "$repository/tests/interface/$folder"
done
"$tools/mypy" --strict --follow-imports silent --config-file "$repository/client/python/pyproject.toml" \
    "$repository"/tests/ecosystem/{containers,kubernetes}

cd "$repository"
tools=$(deploy/node-tools.sh)
"$tools/.bin/biome" ci --error-on-warnings --colors off
git ls-files -z --cached --others --exclude-standard -- '*/tsconfig*.json' |
    xargs -0 -n 1 "$tools/.bin/tsc" --typeRoots "$tools/@types" --project

tools=$(deploy/go-tools.sh lint)
PATH=$tools:$PATH
unformatted=$(git ls-files -z --cached --others --exclude-standard -- '*.go' | xargs -0 gofmt -l)
[ -z "$unformatted" ] || die "run gofmt -w on $unformatted"
client/go/internal/wire/generate.sh --check
while IFS= read -r -d '' manifest; do
    (cd "$(dirname "$manifest")" && go vet ./... && staticcheck ./...)
done < <(git ls-files -z --cached --others --exclude-standard -- '*/go.mod')
