#!/usr/bin/env bash
# Cargo's wrapper of rustc, set by `deploy/cargo.sh`. The crates below are optimised in the profile `dev` for the
# clusters that tests start. Their own tests need no speed, but a profile cannot say so.
set -euo pipefail
case ${CARGO_PKG_NAME:-} in
    rangedb-client | rangedb-gateway | rangedb-grpc | rangedb-proto | rangedb-service | rangedb-storage-node)
        [[ " $* " != *" --test "*"/debug/deps "* ]] || set -- "$@" -C opt-level=0
        ;;
esac
exec ${RANGEDB_RUSTC_WRAPPER:+"$RANGEDB_RUSTC_WRAPPER"} "$@"
