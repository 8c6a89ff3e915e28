#!/usr/bin/env bash
# image-archive.sh NAME:TAG PROGRAM: writes a container image to stdout, as `docker save` would, but needs no Docker.
# It has the files of `image-files.sh` and the settings at the end of the Dockerfile. The same input gives the same id.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

[ $# = 2 ] || die "usage: image-archive.sh NAME:TAG PROGRAM"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

setting() { sed -n "s/^$1 //p" "$repository/Dockerfile" | tail -n 1; }

"$repository/deploy/image-files.sh" "$work/layer.tar" scratch "$2"
entry_point=null
[ "${2##*/}" != rangedb-cli ] || entry_point=$(setting ENTRYPOINT)
cat >"$work/config.json" <<JSON
{
  "architecture": "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')",
  "os": "linux",
  "created": "1970-01-01T00:00:00Z",
  "config": {
    "User": "$(setting USER)",
    "Env": ["$(setting ENV)"],
    "WorkingDir": "$(setting WORKDIR)",
    "Entrypoint": $entry_point
  },
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum "$work/layer.tar" | cut -d' ' -f1)"]},
  "history": [{"created": "1970-01-01T00:00:00Z", "created_by": "deploy/image-archive.sh"}]
}
JSON
printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]\n' "$1" >"$work/manifest.json"
tar --mtime=@0 --owner=0 --group=0 --numeric-owner --mode=644 -C "$work" -c manifest.json config.json layer.tar
say "image: $1, $(($(stat -c %s "$work/layer.tar") / 1048576)) MiB"
