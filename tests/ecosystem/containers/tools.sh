#!/usr/bin/env bash
# Unpacks the programs of the box from Debian and conda-forge, once, and prints their folder. Nothing is installed, so
# no service starts.
set -euo pipefail
# Debian 12 has Compose 1, and conda-forge the current one.
debian=(catatonit containerd docker-compose docker.io haproxy iptables runc)
conda=(docker-compose)
folder=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/containers
content="${debian[*]}; ${conda[*]}"

unpack() {
    local name
    rm -rf "$folder"
    mkdir -p "$folder"/{debs/partial,usr/{bin,sbin,lib}}
    cd "$folder"
    ln -s usr/{bin,sbin,lib} .
    apt-get install -qq -y --download-only --reinstall --no-install-recommends -o Dir::Cache::archives="$PWD/debs" "${debian[@]}"
    for name in debs/*.deb; do dpkg-deb --fsys-tarfile "$name" | tar -x --keep-directory-symlink; done
    for name in ip{,6}tables{,-save,-restore}; do ln -sf xtables-nft-multi "usr/sbin/$name"; done
    micromamba create -q -y -p "$PWD/conda" -c conda-forge "${conda[@]}"
    rm -r debs
    echo "$content" >content
}

[ "$(cat "$folder/content" 2>/dev/null)" = "$content" ] || unpack >&2
echo "$folder"
