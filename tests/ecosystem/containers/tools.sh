#!/usr/bin/env bash
# Unpacks the programs of the box from Debian, conda-forge and PyPI, once, and prints their folder. Nothing is
# installed, so no service starts.
set -euo pipefail
# Debian 12 has Compose 1, and conda-forge the current one.
debian=(catatonit conntrack containerd containernetworking-plugins docker-compose docker.io etcd-client etcd-server
    haproxy iptables runc)
conda=(coredns docker-compose kubernetes-{client,node,server}'=1.34' kubernetes-helm=4)
python=(grpcio 'protobuf<8')
content="${debian[*]}; ${conda[*]}; ${python[*]} for $(python3 --version | cut -d. -f1,2)"
folder=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/containers-$(cksum <<<"$content" | cut -d' ' -f1)

unpack() {
    local name tools
    tools=$("$(dirname "${BASH_SOURCE[0]}")/../../../deploy/python-tools.sh")
    rm -rf "$folder"
    mkdir -p "$folder"/{debs/partial,usr/{bin,sbin,lib}}
    cd "$folder"
    ln -s usr/{bin,sbin,lib} .
    apt-get install -qq -y --download-only --reinstall --no-install-recommends -o Dir::Cache::archives="$PWD/debs" "${debian[@]}"
    for name in debs/*.deb; do dpkg-deb --fsys-tarfile "$name" | tar -x --keep-directory-symlink; done
    for name in ip{,6}tables{,-save,-restore}; do ln -sf xtables-nft-multi "usr/sbin/$name"; done
    micromamba create -q -y -p "$PWD/conda" -c conda-forge "${conda[@]}"
    "$tools/pip" install --quiet --disable-pip-version-check --target usr/lib/grpc "${python[@]}"
    rm -r debs
    echo "$content" >content
}

[ -e "$folder/content" ] || unpack >&2
echo "$folder"
