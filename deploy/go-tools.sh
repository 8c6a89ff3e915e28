#!/usr/bin/env bash
# Prints the folders for PATH with a Go that builds client/go, and with the argument "lint" also with staticcheck, which
# it installs if that is missing. Exits with 77 if there is no such Go, or no registry can be reached.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../client/go"
cache=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb
staticcheck=v0.8.2

skip() {
    echo "the Go tools cannot be installed: $*" >&2
    exit 77
}

# From 1.21 on, an older Go fetches the version that go.mod names. deploy/setup.sh installs the second candidate.
folders=
for go in go "$cache/go/bin/go"; do
    if GOTOOLCHAIN=auto "$go" list -m >/dev/null 2>&1 && [ -n "$("$go" env GOTOOLCHAIN)" ]; then
        folders=$(GOTOOLCHAIN=auto "$go" env GOROOT)/bin:$(dirname "$(command -v "$go")")
        break
    fi
done
[ -n "$folders" ] || skip "they need Go $(sed -n 's/^go //p' go.mod); install it, or micromamba"
PATH=$folders:$PATH
go mod download || skip "no registry can be reached"

if [ "${1:-}" = lint ]; then
    # It reads only the packages of the Go that has built it.
    tools=$cache/staticcheck-$staticcheck-$(go env GOVERSION)
    [ -x "$tools/staticcheck" ] || GOBIN=$tools go install "honnef.co/go/tools/cmd/staticcheck@$staticcheck" ||
        skip "staticcheck is not available"
    folders=$tools:$folders
fi
echo "$folders"
