#!/usr/bin/env bash
# Builds two container images from programs of this machine, without a base image: nothing is pulled.
#   rangedb:local           the servers and rangedb-cli
#   rangedb-haproxy:local   HAProxy; not built if RANGEDB_HAPROXY_IMAGE names another image
# `image.sh operator` builds rangedb-operator:local instead.
# An image holds its programs, the shared libraries that they need, and a user without privileges. It has no shell and
# no package manager. An unchanged image is kept, so that containers are not replaced without a reason.
# For tests, RANGEDB_TEST_IMAGE=1 also accepts programs that are linked to this machine's RocksDB.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

user=65532 # the conventional `nonroot` of images without a distribution
docker version >/dev/null 2>&1 || die "the Docker daemon does not answer; install and start Docker, or join the group docker"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Copies the shared libraries of a program, with the paths where its loader looks for them.
copy_libraries() { # PROGRAM ROOT
    local library libraries resolver
    # Host names are resolved by libraries that ldd does not list; newer releases of glibc contain them.
    libraries=$(ldd "$1" | grep -o '/[^ ]*' | sort -u)
    for library in $libraries; do
        cp -L --parents "$library" "$2"
        case $library in
            */libc.so.6)
                for resolver in "${library%/*}"/libnss_{files,dns}.so.2; do
                    if [ -e "$resolver" ]; then cp -L --parents "$resolver" "$2"; fi
                done
                ;;
        esac
    done
}

image() { # NAME PROGRAM…
    local name=$1 root=$work/$1 archive=$work/$1.tar program content changes=()
    shift
    mkdir -p "$root"/{data,etc,usr/bin,var/tmp}
    ln -s usr/bin "$root/bin"
    echo "nonroot:x:$user:$user:nonroot:/data:/sbin/nologin" >"$root/etc/passwd"
    echo "nonroot:x:$user:" >"$root/etc/group"
    echo "hosts: files dns" >"$root/etc/nsswitch.conf"
    # Gateways check the certificates of S3 servers with the authorities of this machine.
    local authorities=/etc/ssl/certs/ca-certificates.crt
    if [ -e $authorities ]; then cp -L --parents $authorities "$root"; fi
    for program in "$@"; do
        copy_libraries "$program" "$root"
        cp -L "$program" "$root/usr/bin/"
        # Symbols stay, for backtraces.
        strip --strip-debug "$root/usr/bin/${program##*/}"
    done
    if [ "$name" = rangedb ]; then
        # See cli/server/src/container.rs.
        ln -s rangedb-cli "$root/usr/bin/rangedb-entrypoint"
        changes=(--change 'ENTRYPOINT ["/usr/bin/rangedb-entrypoint"]')
    fi
    # A named volume takes owner and mode of /data when it is first used.
    local options=(--sort=name --mtime=@0 --numeric-owner -C "$root")
    tar "${options[@]}" --owner=0 --group=0 --mode=u=rwX,go=rX --exclude=./data --exclude=./var/tmp -cf "$archive" .
    tar "${options[@]}" --owner=0 --group=0 --mode=1777 -rf "$archive" ./var/tmp
    tar "${options[@]}" --owner=$user --group=$user --mode=0700 -rf "$archive" ./data

    content=$(sha256sum "$archive" | cut -d' ' -f1)
    if [ "$(docker image inspect --format '{{index .Config.Labels "content"}}' "$name:local" 2>/dev/null)" != "$content" ]; then
        docker import --change "USER $user:$user" --change 'ENV PATH=/usr/bin' --change 'WORKDIR /data' \
            "${changes[@]}" --change "LABEL content=$content" "$archive" "$name:local" >/dev/null
    fi
    say "image: $name:local, $(($(stat -c %s "$archive") / 1048576)) MiB"
    rm -rf "$root" "$archive"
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
image rangedb "${servers[@]/#/$binaries/}" "$binaries/rangedb-cli"
docker run --rm --network none rangedb:local rangedb-cli --version >/dev/null ||
    die "the programs do not run in the image rangedb:local"

if [ -z "${RANGEDB_HAPROXY_IMAGE:-}" ]; then
    haproxy=$(PATH=$PATH:/usr/sbin command -v haproxy) ||
        die "haproxy is missing; install it, or set RANGEDB_HAPROXY_IMAGE to an image that Docker has or can pull"
    image rangedb-haproxy "$haproxy"
fi
