#!/usr/bin/env bash
# Runs the examples and the tests of the Go client: run.sh PROGRAMS FLAG…, where PROGRAMS is a folder such as
# target/debug, and the flags are for `go test`. Exits with 77 (skipped) if there is no Go.
set -euo pipefail
RANGEDB_BIN_DIR=$(realpath "$1")
cd "$(dirname "$0")/../../.."
tools=$(deploy/go-tools.sh)
TMPDIR=$(mktemp -d)
trap 'rm -rf "$TMPDIR"' EXIT
export TMPDIR RANGEDB_BIN_DIR PATH=$tools:$PATH
go -C client/go test -count 1 "${@:2}" .
go -C tests/ecosystem/go test -count 1 "${@:2}" ./...
