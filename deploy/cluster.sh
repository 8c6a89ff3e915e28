#!/usr/bin/env bash
# A cluster of separate processes on loopback: 3 placement members, 3 storage nodes, 2 gateways.
#   cluster.sh [start]          build, start missing processes, wait until they are ready, print addresses
#   cluster.sh status           list the processes
#   cluster.sh kill NAME        SIGKILL one process, for example node-2
#   cluster.sh restart NAME     stop one process, if it runs, and start it again
#   cluster.sh stop             stop all processes; data is kept
# Data, logs and pids are in ./data/cluster, or RANGEDB_CLUSTER_DIR. RANGEDB_CLUSTER_PORT_OFFSET is added to every
# port.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

folder=${RANGEDB_CLUSTER_DIR:-$repository/data/cluster}
offset=${RANGEDB_CLUSTER_PORT_OFFSET:-0}
names=(placement-1 placement-2 placement-3 node-1 node-2 node-3 gateway-1 gateway-2)

# The gRPC port of a process; its HTTP port is one lower, as in the defaults.
port() { # NAME
    local kind=${1%-*} number=${1##*-} base
    case $kind in
        placement) base=8281 ;;
        node) base=8181 ;;
        gateway) base=8081 ;;
    esac
    echo $((base + 2 * (number - 1) + offset))
}
http_port() { echo $(($(port "$1") - 1)); }
address() { echo "127.0.0.1:$(port "$1")"; }
of_kind() { printf '%s\n' "${names[@]}" | grep -e "^$1-"; }
addresses() { for name in $(of_kind "$1"); do address "$name"; done | paste -sd ,; }

run() { # NAME
    local name=$1 kind=${1%-*} number=${1##*-}
    local command=(rangedb-gateway --placement "$(addresses placement)")
    case $kind in
        placement)
            command=(rangedb-placement --id "$number" --data-dir "$folder/$name"
                --peers "1=$(address placement-1),2=$(address placement-2),3=$(address placement-3)")
            ;;
        node) command=(rangedb-storage-node --data-dir "$folder/$name" --placement "$(addresses placement)") ;;
    esac
    # The variables of this script must not reach the servers.
    launch "$folder" "$name" env -u RANGEDB_BIN_DIR -u RANGEDB_CLUSTER_DIR -u RANGEDB_CLUSTER_PORT_OFFSET \
        "$binaries/${command[0]}" "${command[@]:1}" \
        --listen "$(address "$name")" --http-listen "127.0.0.1:$(http_port "$name")" --log-format json
}

check_name() { # NAME
    local name
    for name in "${names[@]}"; do [ "$name" = "${1:-}" ] && return; done
    die "unknown process ${1:-(no name)}; processes: ${names[*]}"
}

# Succeeds if the process is ready or has exited.
ready_or_exited() { ready "$(http_port "$1")" || gone "$folder" "$1"; }

wait_until_ready() { # NAME
    wait_for 60 ready_or_exited "$1" || die "$1 is not ready after 60 s; see $folder/$1.log"
    if gone "$folder" "$1"; then
        die "$1 exited: $(tail -n 1 "$folder/$1.log")"
    fi
}

start() {
    build local
    mkdir -p "$folder"
    local name
    for name in "${names[@]}"; do run "$name"; done
    for name in "${names[@]}"; do wait_until_ready "$name"; done
    wait_for 60 replicated "$(address gateway-1)" ||
        die "ranges do not reach three replicas; see 'rangedb-cli admin cluster status'"
    show
    echo "gateways: $(address gateway-1) $(address gateway-2)"
    echo "data, logs and pids: $folder"
    echo "to stop it: deploy/cluster.sh stop"
}

show() {
    local name pid
    for name in "${names[@]}"; do
        pid=$(pid_of "$folder" "$name") || pid=-
        printf '%-12s grpc=%-16s http=%-16s %s\n' "$name" "$(address "$name")" "127.0.0.1:$(http_port "$name")" \
            "$([ "$pid" = - ] && echo stopped || echo "pid $pid")"
    done
}

stop() {
    local name
    # Gateways first, then nodes, then placement; all processes of a kind at once.
    for kind in gateway node placement; do
        for name in $(of_kind "$kind"); do
            if pid=$(pid_of "$folder" "$name"); then kill -TERM "$pid" 2>/dev/null || true; fi
        done
        for name in $(of_kind "$kind"); do
            wait_for 12 gone "$folder" "$name" || {
                say "$name did not stop within 12 s; killing it"
                end_process "$folder" "$name" KILL 5
            }
            rm -f "$folder/$name.pid"
        done
    done
}

case ${1:-start} in
    start) start ;;
    stop) stop ;;
    status) show ;;
    kill)
        check_name "${2:-}"
        end_process "$folder" "$2" KILL 5
        ;;
    restart)
        check_name "${2:-}"
        end_process "$folder" "$2" TERM 12 || end_process "$folder" "$2" KILL 5
        run "$2"
        wait_until_ready "$2"
        ;;
    # Of one kind, for tests and scripts.
    pids) for name in $(of_kind "${2:-}"); do pid_of "$folder" "$name"; done ;;
    addresses) addresses "${2:-}" ;;
    *) die "unknown command $1; use start, stop, status, kill NAME or restart NAME" ;;
esac
