#!/usr/bin/env bash
# run.sh SCRIPT PROGRAMS [ARGUMENT…]: runs SCRIPT.py of this folder in the box of box.sh, with the four programs in the
# folder PROGRAMS. Exits with 77 (skipped) if the test cannot run on this machine.
set -euo pipefail
here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")

skip() {
    echo "$script: skipped: $*" >&2
    exit 77
}

script=$1
unshare --net --mount unshare --user true || skip "it needs root and user namespaces"
hash apt-get micromamba ip /usr/bin/python3 || skip "it needs apt-get, micromamba, ip and Python"
exec "$here/box.sh" "$2" /usr/bin/python3 -B -u "/source/tests/ecosystem/containers/$script.py" "${@:3}"
