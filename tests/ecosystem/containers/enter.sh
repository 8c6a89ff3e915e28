#!/usr/bin/env bash
# enter.sh PID COMMAND…: runs a command in the box that has printed this pid, as the box's root.
set -euo pipefail
init=$(pgrep -P "$(pgrep -P "$1")")
grep -qz '^RANGEDB_TEST_BOX=' "/proc/$init/environ" || { echo "$1 is not the pid of a box" >&2; exit 2; }
mapfile -d '' environment <"/proc/$init/environ"
exec nsenter --target "$init" --user --mount --net --pid --ipc --uts /usr/bin/env -i -C /home "${environment[@]}" "${@:2}"
