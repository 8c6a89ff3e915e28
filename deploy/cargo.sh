#!/usr/bin/env bash
# Updates `.cargo/local.toml` and runs cargo. After `make setup`, plain `cargo` does the same.
set -euo pipefail
"$(dirname "${BASH_SOURCE[0]}")/configure-cargo.sh"
exec "${CARGO:-cargo}" "$@"
