#!/usr/bin/env bash
# Starts the cluster of compose.yaml, and writes through HAProxy with curl and rangedb-cli while a gateway and a
# storage node are killed. No write may fail, and all must be read back. Exits with 77 where there is no Docker.
# The cluster is its own: names, ports and data differ from those of `make up`.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

if ! docker version >/dev/null 2>&1; then
    say "compose-test: skipped, no Docker daemon answers"
    exit 77
fi

work=$repository/data/compose-test
export RANGEDB_COMPOSE_DIR=$work RANGEDB_COMPOSE_PROJECT=rangedb-test
export RANGEDB_COMPOSE_HTTP_PORT=${RANGEDB_COMPOSE_HTTP_PORT:-18080}
export RANGEDB_COMPOSE_GRPC_PORT=${RANGEDB_COMPOSE_GRPC_PORT:-18081}
url=https://localhost:$RANGEDB_COMPOSE_HTTP_PORT
cluster=$repository/deploy/compose/cluster.sh

clean_up() {
    local code=$?
    trap - EXIT
    touch "$work/stop"
    wait
    if [ "$code" -ne 0 ]; then
        for name in gateway-1 gateway-2 node-1 node-2 node-3 haproxy; do
            echo "--- $name"
            docker logs --tail 20 "$(container "$name")" 2>&1 || true
        done >"$work/failure.log"
        say "compose-test: the last lines of each log are in $work/failure.log"
    fi
    "$cluster" down delete >/dev/null 2>&1 || say "compose-test: cannot stop the cluster"
    exit "$code"
}

container() { # SERVICE
    docker ps --all --quiet --filter "label=com.docker.compose.project=$RANGEDB_COMPOSE_PROJECT" \
        --filter "label=com.docker.compose.service=$1"
}
healthy() { [ "$(docker inspect --format '{{.State.Health.Status}}' "$(container "$1")")" = healthy ]; }

with_curl() { curl --silent --show-error --fail --cacert "$work/certs/client/ca.crt" "$@"; }

put_with_curl() { # KEY VALUE
    with_curl --retry 5 --retry-all-errors --max-time 30 --output /dev/null --request PUT \
        --header "Authorization: Bearer $token" --data-binary "$2" "$url/keys/$1"
}
put_with_cli() { cli put "$1" "$2" >/dev/null; } # KEY VALUE

# Writes until the file `stop` exists. One line for each key goes to NAME.expected, errors to NAME.errors.
write_with() { # NAME
    local number=0 key
    while [ ! -e "$work/stop" ]; do
        number=$((number + 1))
        key=$(printf 'test/%s/%06d' "$1" "$number")
        "put_with_$1" "$key" "value $number" 2>>"$work/$1.log" || echo "$key" >>"$work/$1.failed"
        printf '%s\tvalue %s\n' "$key" "$number" >>"$work/$1.expected"
    done
}

written() { wc -l 2>/dev/null <"$work/$1.expected" || echo 0; }
both_went_on() { [ "$(written curl)" -ge "$((curl_before + 20))" ] && [ "$(written cli)" -ge "$((cli_before + 20))" ]; }
wait_for_writes() {
    curl_before=$(written curl) cli_before=$(written cli)
    wait_for 60 both_went_on || die "the writers do not advance"
}

"$repository/deploy/setup.sh" compose
mkdir -p "$work"
rm -f "$work"/{stop,*.expected,*.failed,*.log}
trap clean_up EXIT
"$cluster" down delete >"$work/down.log" 2>&1 || die "$(tail -n 1 "$work/down.log")"
"$cluster" up >/dev/null

unset RANGEDB_API_KEY RANGEDB_API_KEY_FILE
export RANGEDB_CERTS_DIR=$work/certs/client XDG_CONFIG_HOME=$work/config
cli() { "$binaries/rangedb-cli" --endpoints "localhost:$RANGEDB_COMPOSE_GRPC_PORT" "$@"; }
cli login --user admin <"$work/admin-password"
token=$(with_curl --header 'Content-Type: application/json' "$url/auth/login" \
    --data "{\"username\":\"admin\",\"password\":\"$(cat "$work/admin-password")\"}" | json_field token)

write_with curl &
write_with cli &
for name in gateway-1 node-2; do
    wait_for_writes
    docker kill "$(container "$name")" >/dev/null
    echo "killed $name"
    wait_for_writes
    docker start "$(container "$name")" >/dev/null
    wait_for 60 healthy "$name" || die "$name is not ready 60 s after its restart"
    echo "$name is ready again"
done
wait_for_writes
touch "$work/stop"
wait

for name in curl cli; do
    [ ! -e "$work/$name.failed" ] || die "$(wc -l <"$work/$name.failed") writes with $name failed; see $work/$name.log"
    cli range --prefix "test/$name/" >"$work/$name.found"
    cmp "$work/$name.expected" "$work/$name.found" || die "the data written with $name differ when read back"
    echo "$name: $(written "$name") writes, none failed, all read back"
done
echo "2 passed, 0 failed"
