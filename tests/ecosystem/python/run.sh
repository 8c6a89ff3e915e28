#!/usr/bin/env bash
# Builds the wheel of the Python package, installs it into a fresh environment, and tests it against a local
# database. The first argument is the profile of the binaries (debug or release); further arguments are for pytest.
# Exits with 77 (skipped) if no package index is reachable, so that this differs from a failure.
set -euo pipefail
cd "$(dirname "$0")/../../.."
# shellcheck source=deploy/lib.sh
. deploy/lib.sh
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
profile=${1:-debug}
shift || true

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
export PATH="$folder/venv/bin:$PATH" PIP_DISABLE_PIP_VERSION_CHECK=1
cd "$folder"

# Checks that a package index is reachable, with a small package that is needed later.
if ! timeout 120 pip download --quiet --no-deps --retries 1 --dest index typing-extensions; then
    echo "python-test: skipped: no package index can be reached" >&2
    exit 77
fi

copy_python_source source
pip wheel --quiet --no-deps --wheel-dir wheel source/client/python
pip install --quiet wheel/*.whl
# The package must work with its declared dependencies only.
python -c 'import rangedb'
pip install --quiet --requirement "$repository/tests/ecosystem/python/requirements.txt"

# SIGINT instead of SIGTERM, so that the tests stop the processes they started. No caches are left in the
# repository.
RANGEDB_BIN_DIR=$target/$profile PYTHONPATH=$repository/tests/support timeout --signal INT --kill-after 60 1200 \
    python -B -m pytest -p no:cacheprovider "$repository/tests/ecosystem/python" "$@"
