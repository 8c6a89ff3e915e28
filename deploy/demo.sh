#!/usr/bin/env bash
# Imports a real data set into a real cluster: every record of Debian's package index is imported through one
# gateway while a storage node is killed and restarted, read back through the other gateway and compared byte for
# byte, and the replicas of every range are compared. Exits with 0 only if everything is equal.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
# shellcheck source=deploy/lib.sh
. "$here/lib.sh"

work=${RANGEDB_DEMO_DIR:-$repository/data/demo}
index=$work/packages.deb822
state=$work/import-state
node="node-2"

command -v apt-cache >/dev/null || die "this demo needs apt-cache: the data set is Debian's package index"
mkdir -p "$work"

apt-cache dumpavail >"$index"
if [ ! -s "$index" ]; then
    say "demo: the package index is empty; downloading it"
    as_root=()
    [ "$(id -u)" -eq 0 ] || as_root=(sudo)
    "${as_root[@]}" apt-get update -qq </dev/null
    apt-cache dumpavail >"$index"
fi
total=$(grep -c '^Package:' "$index") || die "no records in the package index; run apt-get update"
echo "data set: $total records, $(wc -c <"$index") bytes"

"$here/cluster.sh" start
IFS=, read -r first second <<<"$("$here/cluster.sh" addresses gateway)"

# The state file has the number of acknowledged records.
acknowledged() { { json_field records <"$state"; } 2>/dev/null || true; }
half_done() { [ "$(acknowledged)" != "" ] && [ "$(acknowledged)" -ge $((total / 2)) ]; }
half_done_or_over() { half_done || ! kill -0 "$import" 2>/dev/null; }

rm -f "$state"
began=$(date +%s.%N)
# Record by record, so that the import lasts until the node is killed.
# Not through the function `cli`, because the pid must be that of the process itself.
env -u RANGEDB_ENDPOINTS -u RANGEDB_OUTPUT "$binaries/rangedb-cli" --endpoints "$first" --timeout 30s \
    import "$index" --resume-file "$state" --in-flight 256 &
import=$!
trap 'kill "$import" 2>/dev/null || true' EXIT
wait_for 600 half_done_or_over || die "half of the import is not done after 10 minutes"
kill -0 "$import" 2>/dev/null || die "the import finished before the node could be killed"
echo "killing $node (SIGKILL) after $(acknowledged) acknowledged records"
"$here/cluster.sh" kill "$node"
"$here/cluster.sh" restart "$node"
echo "$node is ready again"
wait "$import" || die "the import failed"
trap - EXIT
seconds=$(awk -v a="$began" -v b="$(date +%s.%N)" 'BEGIN { printf "%.1f", b - a }')
echo "imported through $first in $seconds s, while a node was killed"

cli --endpoints "$second" --timeout 30s import "$index" --verify ||
    die "the data read back through $second differs from the import"
echo "read back through $second: $total records, equal byte for byte"

# The replicas of the restarted node may still be catching up.
replicas_are_equal() { cli --endpoints "$first" admin ranges verify --all >"$work/verify.txt" 2>&1; }
if ! wait_for 120 replicas_are_equal; then
    cat "$work/verify.txt"
    die "the replicas are not equal after 120 s"
fi
cat "$work/verify.txt"
cli --endpoints "$first" --output json admin ranges list >"$work/ranges.json"
replicas=$(grep -o '"replica_id"' "$work/ranges.json" | wc -l)
ranges=$(grep -o '"range_id"' "$work/ranges.json" | wc -l)
[ "$replicas" -ge $((3 * ranges)) ] || die "$ranges ranges have only $replicas replicas, not three each"
echo "all replicas of $ranges ranges are equal ($replicas replicas)"
echo "the cluster keeps running; to stop it: deploy/cluster.sh stop"
