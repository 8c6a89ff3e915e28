#!/usr/bin/env bash
# The cluster of compose.yaml, with TLS and login.
#   cluster.sh up             build images, create certificates and the user `admin`, start, wait until it is ready
#   cluster.sh down           stop; data is kept
#   cluster.sh down delete    stop, and delete data, certificates and password
# Certificates and the password of `admin` are in ./data/compose, or RANGEDB_COMPOSE_DIR. RANGEDB_COMPOSE_PROJECT,
# RANGEDB_COMPOSE_HTTP_PORT, RANGEDB_COMPOSE_GRPC_PORT and RANGEDB_COMPOSE_BIND change the rest of what is shared
# with other clusters on this machine.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

folder=$(realpath -m "${RANGEDB_COMPOSE_DIR:-$repository/data/compose}")
project=${RANGEDB_COMPOSE_PROJECT:-rangedb}
http_port=${RANGEDB_COMPOSE_HTTP_PORT:-8080}
grpc_port=${RANGEDB_COMPOSE_GRPC_PORT:-8081}
authority=$folder/authority
certificates=$folder/certs
password=$folder/admin-password
servers_started=(placement-1 placement-2 placement-3 node-1 node-2 node-3 gateway-1 gateway-2)

# An engine that was started with a low limit cannot raise it.
files=$(ulimit -Hn)
if [ "$files" = unlimited ] || [ "$files" -gt 65536 ]; then files=65536; fi
export RANGEDB_COMPOSE_DIR=$folder RANGEDB_COMPOSE_OPEN_FILES=$files
# The credentials of the caller's shell are for other clusters; the login of this script is not the caller's.
unset RANGEDB_API_KEY RANGEDB_API_KEY_FILE
export RANGEDB_CERTS_DIR=$certificates/client XDG_CONFIG_HOME=$folder/config

check_engine() {
    command -v docker >/dev/null || die "Docker is not installed; on Debian and Ubuntu: apt-get install docker.io docker-compose"
    docker version >/dev/null 2>&1 ||
        die "the Docker daemon does not answer; start it, or join the group docker: $(docker version 2>&1 | tail -n 1)"
    if docker compose version >/dev/null 2>&1; then
        compose_command=(docker compose)
    elif command -v docker-compose >/dev/null; then
        compose_command=(docker-compose)
    else
        die "Docker Compose is not installed; install docker-compose or the plugin docker-compose-plugin"
    fi
}

compose() {
    "${compose_command[@]}" --project-name "$project" \
        --file "$repository/deploy/compose/compose.yaml" "$@"
}
container() { # SERVICE
    docker ps --all --quiet --filter "label=com.docker.compose.project=$project" \
        --filter "label=com.docker.compose.service=$1"
}

check_ports() {
    [ -z "$(container haproxy)" ] || return 0
    local port
    for port in "$http_port" "$grpc_port"; do
        if (exec 9<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then
            die "port $port is in use; stop that program, or set RANGEDB_COMPOSE_HTTP_PORT and RANGEDB_COMPOSE_GRPC_PORT"
        fi
    done
}

# One certificate for each kind of process. They are valid for a year and replaced here when they are 300 days old.
create_certificates() {
    # Containers run as another user, who must be able to read the keys. Others are kept out by the folder.
    mkdir -p "$folder"
    chmod 700 "$folder"
    [ -e "$authority/ca.crt" ] || cli --certs-dir "$authority" cert create-ca
    create_certificate placement placement-1 placement-2 placement-3
    create_certificate storage-node node-1 node-2 node-3
    create_certificate gateway gateway-1 gateway-2 "$(hostname)"
    mkdir -p "$certificates/client"
    cp "$authority/ca.crt" "$certificates/client/"
    chmod -R u=rwX,go=rX "$certificates"
}

create_certificate() { # KIND HOST…
    local kind=$1
    shift
    if [ -z "$(find "$certificates/$kind/node.crt" -mtime -300 2>/dev/null)" ]; then
        cli --certs-dir "$authority" cert create-node "$@" localhost 127.0.0.1 --kind "$kind" --out "$certificates/$kind"
    fi
}

healthy() { [ "$(docker inspect --format '{{.State.Health.Status}}' "$(container "$1")" 2>/dev/null)" = healthy ]; }
reachable() { cli health "127.0.0.1:$http_port" >/dev/null 2>&1; }

wait_until_ready() {
    local name
    for name in "${servers_started[@]}"; do
        wait_for 90 healthy "$name" || {
            compose logs --tail 5 "$name" >&2
            die "$name is not ready after 90 s"
        }
    done
    wait_for 30 reachable || die "HAProxy does not reach a gateway; see 'docker logs $(container haproxy)'"
}

# The key of the first administrator, as long as there is no other one.
first_key() { docker cp "$(container placement-1):/data/first-admin-key" - 2>/dev/null | tar -xO 2>/dev/null; }
log_in() { cli --endpoints "127.0.0.1:$grpc_port" login --user admin <"$password" >/dev/null 2>&1; }

log_in_or_create() {
    local key
    if key=$(first_key); then
        RANGEDB_API_KEY=$key cli --endpoints "127.0.0.1:$grpc_port" auth user create admin --role admin \
            <"$password" >/dev/null || true
    fi
    log_in
}

create_admin() {
    if [ ! -s "$password" ]; then
        (umask 077 && head -c 18 /dev/urandom | base64 | tr '+/' '-_' >"$password")
    fi
    wait_for 30 log_in_or_create || die "cannot log in as admin: $password does not hold the password, and there is \
already another administrator; write the right password there, or delete everything with 'make down DATA=delete'"
}

up() {
    check_engine
    check_ports
    "$repository/deploy/image.sh"
    create_certificates
    compose up --detach --remove-orphans
    wait_until_ready
    create_admin
    wait_for 90 replicated "127.0.0.1:$grpc_port" ||
        die "ranges do not reach three replicas; see 'rangedb-cli admin cluster status'"
    explain
}

# A path as the caller would write it.
short() { realpath --relative-base="$PWD" "$1"; }

explain() {
    local ca url=https://localhost:$http_port
    ca=$(short "$certificates/client/ca.crt")
    cat <<TEXT
The cluster is ready: HTTPS on port $http_port, gRPC on port $grpc_port. The user is admin, the password is in $(short "$password").

With curl:
  token=\$(curl -sS --cacert $ca $url/auth/login -H 'Content-Type: application/json' \\
    -d "{\"username\":\"admin\",\"password\":\"\$(cat $(short "$password"))\"}" | sed 's/.*"token":"\([^"]*\).*/\1/')
  curl --cacert $ca -H "Authorization: Bearer \$token" -X PUT --data-binary hello $url/keys/greeting
  curl --cacert $ca -H "Authorization: Bearer \$token" $url/keys/greeting

With rangedb-cli ($(short "$binaries/rangedb-cli")):
  export RANGEDB_CERTS_DIR=$(short "$certificates/client") RANGEDB_ENDPOINTS=localhost:$grpc_port
  rangedb-cli login --user admin <$(short "$password")
  rangedb-cli put greeting hello && rangedb-cli get greeting

To stop it: make down
TEXT
}

down() { # [delete]
    check_engine
    case ${1:-} in
        '') compose down --remove-orphans ;;
        delete)
            compose down --remove-orphans --volumes
            rm -rf "$authority" "$certificates" "$folder/config" "$password"
            ;;
        *) die "unknown DATA=$1; use DATA=delete to delete the data, or leave it out to keep it" ;;
    esac
}

case ${1:-} in
    up) up ;;
    down) down "${2:-}" ;;
    *) die "use up, down or down delete" ;;
esac
