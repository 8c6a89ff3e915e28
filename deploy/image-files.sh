#!/usr/bin/env bash
# image-files.sh ARCHIVE BASE_IMAGE PROGRAM: writes the files of a container image to a tar archive, also for the
# Dockerfile. They are the program and the folder /data. On the base `scratch`, they include the program's shared
# libraries and a user without privileges, but no shell and no package manager. The same input gives the same bytes.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

[ $# = 3 ] || die "usage: image-files.sh ARCHIVE BASE_IMAGE PROGRAM"
archive=$1 base=$2 program=$3
user=65532 # the conventional `nonroot` of images without a distribution
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT

# Copies the shared libraries of a program, with the paths where its loader looks for them.
copy_libraries() { # PROGRAM ROOT
    local loader library libraries resolver
    loader=$(ldd "$1" | grep -oP '^\s+\K/\S+')
    # The image has no ld.so.cache, so its loader would not find a library that only the cache names.
    libraries=$("$loader" --inhibit-cache --list "$1" | grep -o '/[^ ]*' | sort -u)
    # Host names are resolved by libraries that ldd does not list; newer releases of glibc contain them.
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

write_system_files() {
    mkdir "$root/etc"
    ln -s usr/bin "$root/bin"
    echo "nonroot:x:$user:$user:nonroot:/data:/sbin/nologin" >"$root/etc/passwd"
    echo "nonroot:x:$user:" >"$root/etc/group"
    echo "hosts: files dns" >"$root/etc/nsswitch.conf"
    # Gateways check the certificates of S3 servers with the authorities of this machine.
    local authorities=/etc/ssl/certs/ca-certificates.crt
    if [ -e $authorities ]; then cp -L --parents $authorities "$root"; fi
}

copy_program() { # PROGRAM
    [ "$base" != scratch ] || copy_libraries "$1" "$root"
    # Symbols stay, for backtraces.
    strip --strip-debug -o "$root/usr/bin/${1##*/}" "$1"
}

mkdir -p "$root"/{data,usr/bin,var/tmp}
[ "$base" != scratch ] || write_system_files
copy_program "$program"
if [ "${program##*/}" = rangedb-cli ]; then
    # See cli/server/src/container.rs.
    ln -s rangedb-cli "$root/usr/bin/rangedb-entrypoint"
    for server in "${servers[@]}"; do
        ln -s rangedb-cli "$root/usr/bin/$server"
    done
fi

options=(--sort=name --mtime=@0 --numeric-owner -C "$root")
tar "${options[@]}" --owner=0 --group=0 --mode=u=rwX,go=rX --exclude=./data --exclude=./var/tmp -cf "$archive" .
tar "${options[@]}" --owner=0 --group=0 --mode=1777 -rf "$archive" ./var/tmp
# A named volume takes owner and mode of /data when it is first used.
tar "${options[@]}" --owner=$user --group=$user --mode=0700 -rf "$archive" ./data
