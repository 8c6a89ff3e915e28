"""The images of the cluster. Docker builds them from this machine's programs, so nothing is pulled."""

import os
import tempfile
from pathlib import Path

from box import run, start_docker, wait_for

CHART = Path("/source/deploy/helm/rangedb")
# The programs of release 0.4.0, its folder `deploy` and its Dockerfile.
PREVIOUS = Path("/inputs/previous")
OPERATOR = Path("/inputs/rangedb-operator")


def build(name: str, *programs: object, entrypoint: str = "") -> None:
    with tempfile.TemporaryDirectory() as root:
        run(f"""cd {root}; chmod 755 .; ln -s usr/bin bin
            install -D -t usr/bin {" ".join(map(str, programs))}
            (ldd usr/bin/* /bin/true || true) | grep -oP '\\s\\K/\\S*' | sort -u | xargs cp -L --parents -t .
            tar -c . | docker import --change 'ENV PATH=/usr/bin' --change 'ENTRYPOINT [{entrypoint}]' - {name}""")


def build_next_release() -> None:
    """The first argument of `rangedb-next` names the program."""
    with tempfile.TemporaryDirectory() as folder:
        for name in "rangedb-placement", "rangedb-storage-node", "rangedb-gateway":
            Path(folder, name).write_text(f'#!/bin/sh\nexec rangedb-next {name} "$@"\n')
        build("rangedb:next", "/bin/sh", "/programs/rangedb-next", "/programs/rangedb-cli", f"{folder}/*")


def build_all() -> None:
    os.environ["RANGEDB_HAPROXY_IMAGE"] = "unused"
    start_docker()
    run("docker tag rangedb:local rangedb:0.5.0; docker tag rangedb:local rangedb:0.5.1")
    if PREVIOUS.exists():
        run(f"""RANGEDB_BIN_DIR={PREVIOUS} {PREVIOUS}/deploy/image.sh
            docker tag rangedb:local rangedb:0.4.0
            docker tag rangedb:0.5.0 rangedb:local""")
    if OPERATOR.exists():
        run(f"/source/deploy/image-archive.sh rangedb-operator:0.5.0 {OPERATOR} | docker load")
        build_next_release()
    # The names in the manual.
    for name in run("docker images --format '{{.Repository}}:{{.Tag}}' '*:0.*'").split():
        run(f"docker tag {name} registry.example/{name}")
    build("pause:local", "/usr/bin/catatonit", entrypoint='"catatonit", "-P"')


def install(disks: list[Path]) -> None:
    """Unpacks the images once. The machines share their files through hard links, and have databases of their own."""
    build_all()
    run("""echo 'disabled_plugins = ["cri"]' >/run/images.toml
        containerd --config /run/images.toml --root /var/images --state /run/images --address /run/images.sock \
            &>/dev/null &
        docker save $(docker images --format '{{.Repository}}:{{.Tag}}') |
            ctr --address /run/images.sock --connect-timeout 5m --namespace k8s.io images import -
        docker image prune --all --force
        kill $! $(cat /run/docker.pid); wait""")
    wait_for("test ! -e /run/docker.pid")
    # Docker has closed the box's own firewall.
    run("iptables -P FORWARD ACCEPT")
    for disk in disks:
        run(f"""mkdir -p {disk}/lib {disk}/log; cp -al /var/images {disk}/lib/containerd
            cd /var/images; cp --remove-destination --parents */*.db {disk}/lib/containerd""")
