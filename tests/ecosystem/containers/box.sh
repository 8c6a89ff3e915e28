#!/usr/bin/env bash
# box.sh PROGRAMS COMMAND…: runs a command, such as bash, in a box where it can start container runtimes. Needs root.
# The box has its own root folder and its own user, network, mount, pid, ipc and uts namespaces. It sees PROGRAMS at
# /programs, the repository at /source, the installation of `python3` at /python and the programs of tools.sh, all
# read-only. If RANGEDB_TEST_INPUTS names a folder, the box sees that at /inputs. enter.sh runs further commands in it,
# given the pid that is printed.
#
# Invariants:
# 1. The box's root is a user without rights on this machine, so the kernel refuses it the machine's sysctls, cgroups
#    and firewall. Never map it to the real root: a runtime or a kubelet would change them.
# 2. It has no link to the machine's network, and sees none of its sockets.
# 3. When the command or this script ends, so does everything in the box.
set -euo pipefail
here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
first_user=1000000

if [ "$1" != --unshared ]; then
    tools=$("$here/tools.sh")
    root=$(mktemp -d)
    # `unshare` ignores SIGINT and SIGTERM.
    trap 'jobs -p | xargs -r kill -KILL; wait; rm -rf --one-file-system "$root"' EXIT
    unshare --mount --propagation private --net --pid --fork --kill-child \
        "$0" --unshared "$root" "$tools" "$(realpath "$1")" "${@:2}" <&0 &
    wait $!
    exit
fi
[ $$ = 1 ] || exit 2
root=$2 tools=$3 programs=$4
shift 4
read -r outside _ </proc/self/stat
echo "box: pid $outside" >&2

create_files() {
    mkdir -p dev/{pts,shm} etc/ssl proc sys usr run tmp var/{lib,log,tmp} home old
    chmod 755 .
    chmod 1777 tmp var/tmp
    ln -s usr/{bin,sbin,lib,lib64} .
    ln -s /run var/run
    cp -a /etc/{alternatives,protocols,services} etc/
    cp -a /etc/ssl/{certs,openssl.cnf} etc/ssl/
    cp -L /etc/os-release etc/
    echo root:x:0:0::/home:/bin/bash >etc/passwd
    echo root:x:0: >etc/group
    tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
    echo 127.0.0.1 localhost box >etc/hosts
    echo nameserver 10.9.0.1 >etc/resolv.conf
    chown -hR $first_user:$first_user .
}

show() { # FOLDER PATH_IN_THE_BOX
    mkdir -p ".$2"
    mount --bind -o ro "$1" ".$2"
}

mount_programs() {
    local folder python
    mount -t overlay -o "lowerdir=$tools/usr:/usr" overlay usr
    show "$tools/conda" /conda
    show "$programs" /programs
    show "$here/../../.." /source
    [ -z "${RANGEDB_TEST_INPUTS:-}" ] || show "$RANGEDB_TEST_INPUTS" /inputs
    # The client needs a newer Python than that of Debian. It keeps its path, by which it may find its libraries.
    python=$(realpath "$(python3 -c 'import sys; print(sys.base_prefix)')")
    [[ $python =~ ^/usr(/|$) ]] || show "$python" "$python"
    ln -s "$python" python
    for folder in $(ldd "$programs/rangedb-cli" | grep -o '/[^ ]*/' | grep -vE '^/(usr|lib)' | sort -u); do
        show "$folder" "$folder"
    done
}

mount_kernel_files() {
    local name
    for name in null zero full random urandom tty; do
        touch dev/$name
        mount --bind /dev/$name dev/$name
    done
    ln -s /proc/self/fd pts/ptmx dev/
    ln -s fd/0 dev/stdin
    ln -s fd/1 dev/stdout
    ln -s fd/2 dev/stderr
    mount -t proc proc proc
    mount -t sysfs sysfs sys
    mount --rbind /sys/fs/cgroup sys/fs/cgroup
    for name in $(findmnt -Rnlo TARGET "$root/sys/fs/cgroup"); do mount -o remount,bind,ro "$name"; done
}

mount --bind "$root" "$root"
cd "$root"
create_files
mount_programs
mount_kernel_files
pivot_root . old
cd /home
umount -l /old
# The bridge has the box's own address, and can link further network namespaces.
exec /usr/bin/env -i PATH=/conda/bin:/usr/sbin:/usr/bin:/programs HOME=/home RANGEDB_TEST_BOX=1 \
    /usr/bin/python3 /source/tests/ecosystem/containers/map_users.py $first_user \
    unshare --mount --net --ipc --uts --pid --fork --mount-proc catatonit -- bash -ec '
        mount -t tmpfs tmpfs /run
        mount -t devpts -o ptmxmode=666 devpts /dev/pts
        mount --make-rshared /
        hostname box
        ip link set lo up
        ip link add lan up type bridge
        ip address add 10.9.0.1/24 dev lan
        exec "$@"' - "$@"
