#!/usr/bin/env bash
# Cargo's wrapper of rustc, set by `deploy/cargo.sh`. It shortens builds in the profile `dev` in two ways that a profile
# cannot express for single crates.
set -euo pipefail
# Our crates are compiled for every change, so they skip the second pass of optimisation across their code units.
[[ ${CARGO_PKG_NAME:-} != rangedb-* || " $* " != *"/debug/deps "* ]] || set -- "$@" -C lto=off
# These are optimised for the clusters that tests start. Their own tests need no speed.
case ${CARGO_PKG_NAME:-} in
    rangedb-client | rangedb-gateway | rangedb-gateway-core | rangedb-grpc | rangedb-proto | rangedb-service | rangedb-storage-node)
        [[ " $* " != *" --test "*"/debug/deps "* ]] || set -- "$@" -C opt-level=0
        ;;
esac
exec ${RANGEDB_RUSTC_WRAPPER:+"$RANGEDB_RUSTC_WRAPPER"} "$@"
