#!/usr/bin/env bash
# Builds two container images from programs of this machine, without a base image: nothing is pulled.
#   rangedb:local           the servers and rangedb-cli
#   rangedb-haproxy:local   HAProxy; not built if RANGEDB_HAPROXY_IMAGE names another image
# `image.sh operator` builds rangedb-operator:local instead.
# An unchanged image keeps its id, so that containers are not replaced without a reason.
# For tests, RANGEDB_TEST_IMAGE=1 also accepts programs that are linked to this machine's RocksDB.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

docker version >/dev/null 2>&1 || die "the Docker daemon does not answer; install and start Docker, or join the group docker"

image() { # NAME PROGRAM
    "$repository/deploy/image-archive.sh" "$1:local" "$2" | docker load --quiet >/dev/null
}

if [ "${1:-}" = operator ]; then
    portable_cargo deploy/operator/Cargo.toml build --release --locked
    require_portable "$target_dir/release/rangedb-operator"
    image rangedb-operator "$target_dir/release/rangedb-operator"
    docker run --rm --network none rangedb-operator:local rangedb-operator --version >/dev/null ||
        die "the program does not run in the image rangedb-operator:local"
    exit
fi

if [ -n "${RANGEDB_TEST_IMAGE:-}" ]; then build; else build_portable; fi
image rangedb "$binaries/rangedb-cli"
docker run --rm --network none rangedb:local rangedb-cli --version >/dev/null ||
    die "the programs do not run in the image rangedb:local"

if [ -z "${RANGEDB_HAPROXY_IMAGE:-}" ]; then
    haproxy=$(PATH=$PATH:/usr/sbin command -v haproxy) ||
        die "haproxy is missing; install it, or set RANGEDB_HAPROXY_IMAGE to an image that Docker has or can pull"
    image rangedb-haproxy "$haproxy"
fi
