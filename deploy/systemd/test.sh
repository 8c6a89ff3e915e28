#!/usr/bin/env bash
# Starts the units with the example settings under a systemd of their own (systemd-nspawn): the three separate ones, then
# that of `server`. Each time it logs in, writes a key, restarts them, and removes a node or server. Needs root, and no
# installation: /usr of this machine is mounted read-only, the rest is empty. Exits with 77 where that is not possible.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
here=$repository/deploy/systemd

# The functions below run in the container: the commands of an administrator and a user.
wait_until_ready() { rangedb-cli --timeout 2m health --wait "a:$1" 2>&1 | tail -n 1; }
property() { systemctl show --value --property "$2" "$1"; }
has_failed() { [ "$(property "$1" ActiveState)" = failed ]; }
is_restarted() { [ "$(property "$1" NRestarts)" -gt 0 ]; }

# Writes a key, and reads it after a restart and after a crash. The units end by themselves, before systemd kills them.
check_serving() { # FOLDER_OF_PLACEMENT UNIT…
    local first_key=$1/first-admin-key unit
    shift
    wait_until_ready 8080
    wait_for 30 test -e "$first_key" || die "there is no $first_key"
    RANGEDB_API_KEY_FILE=$first_key rangedb-cli auth user create admin --role admin <<<"a long password"
    rangedb-cli login --user admin <<<"a long password"
    rangedb-cli put greeting hello
    systemctl stop "$@"
    for unit in "$@"; do
        [ "$(property "$unit" Result)" = success ] || die "$unit did not stop by itself"
    done
    systemctl start "$@"
    systemctl kill --signal KILL "$1"
    wait_for 30 is_restarted "$1" || die "$1 is not restarted after a crash"
    wait_until_ready 8080
    [ "$(rangedb-cli --timeout 1m get greeting)" = hello ]
    [ -s /var/log/rangedb/audit.log ] || die "there is no audit log"
}

# Also after a start by hand, or a start of the machine.
check_stays_stopped() { # UNIT
    wait_for 60 has_failed "$1" || die "$1 is restarted although it was removed"
    systemctl start "$1"
    wait_for 60 has_failed "$1" || die "$1 is restarted after a start by hand"
    [ "$(property "$1" ExecMainStatus)" = 7 ]
}

check_separate_units() {
    local units=(rangedb-storage-node rangedb-placement rangedb-gateway)
    systemctl start "${units[@]}"
    wait_until_ready 8280
    wait_until_ready 8180
    check_serving /var/lib/rangedb/placement "${units[@]}"
    launch /run node rangedb-storage-node --config /etc/rangedb/storage-node.toml --data-dir /var/lib/other-node \
        --listen 0.0.0.0:8182 --advertise b:8182 --http-listen 0.0.0.0:8190
    wait_until_ready 8190
    rangedb-cli admin config set replication_factor 1
    rangedb-cli --timeout 2m admin nodes drain 1 --wait
    rangedb-cli admin nodes remove 1
    check_stays_stopped rangedb-storage-node
    rangedb-cli logout
    end_process /run node KILL 10
    systemctl stop "${units[@]}"
    rm /var/log/rangedb/audit.log
}

# The unit is the founder. The other servers share its machine, so they have other ports and no unit.
check_server_unit() {
    local server
    systemctl start rangedb-server
    for server in b:2 c:3 d:4; do
        launch /run "${server%:*}" rangedb-cli server --join a:8281,b:8282,c:8283 --peer-address "${server/:/:828}" \
            --client-address "${server/:/:808}" --http-listen "${server/:/:809}" --data-dir "/var/lib/other-${server%:*}"
    done
    check_serving /var/lib/rangedb/server/placement rangedb-server
    wait_until_ready 8094
    export RANGEDB_ENDPOINTS=b:8082
    rangedb-cli login --user admin <<<"a long password"
    rangedb-cli --timeout 2m admin servers remove a:8281 --wait
    check_stays_stopped rangedb-server
    [ "$(rangedb-cli --timeout 1m get greeting)" = hello ]
}

if [ "${1:-}" = inside ]; then
    export RANGEDB_CERTS_DIR=/etc/rangedb/certs RANGEDB_ENDPOINTS=a:8081 HOME=/run PATH=/usr/local/bin:$PATH
    export LD_LIBRARY_PATH=/run/libraries
    check_separate_units
    check_server_unit
    touch /run/result/passed
    exit
fi

if [ "$(id -u)" -ne 0 ] || ! command -v systemd-nspawn >/dev/null; then
    say "systemd test: skipped, it needs root and systemd-nspawn (package systemd-container)"
    exit 77
fi
build
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/{units,settings,sysusers,libraries,result}
cp -r "$here"/rangedb-* "$work/units"
for kind in placement storage-node gateway; do
    # The only machine is a.
    sed -E 's/, "(2=)?b:8281", "(3=)?c:8281"//' "$here/$kind.toml" >"$work/settings/$kind.toml"
done
sed -E '/^join/d; s/^# (cluster_init|peers)/\1/; s/b:8281/b:8282/; s/c:8281/c:8283/' "$here/server.toml" \
    >"$work/settings/server.toml"
# Programs in RANGEDB_BIN_DIR may load RocksDB from a home folder, which the container and the units do not see.
ldd "$binaries/rangedb-cli" | awk '$3 ~ /^\// && $3 !~ /^\/(usr|lib)/ { print $3 }' | xargs -r cp -L -t "$work/libraries"
printf '[Service]\nEnvironment=LD_LIBRARY_PATH=/run/libraries\n' >"$work/units/rangedb-.service.d/libraries.conf"
cli --certs-dir "$work/authority" cert create-ca
cli --certs-dir "$work/authority" cert create-node a b c d --out "$work/settings/certs"
# With a user id that is known outside, too.
sed 's/ - / 65532 /' "$here/sysusers.conf" >"$work/sysusers/rangedb.conf"
chown -R 65532 "$work/settings/certs"
echo '127.0.0.1 a b c d localhost' >"$work/hosts"
printf '%s: files\n' passwd group shadow hosts >"$work/nsswitch.conf"
cat >"$work/units/test.service" <<'UNIT'
[Service]
Type=oneshot
ExecStart=/bin/bash /run/repository/deploy/systemd/test.sh inside
ExecStopPost=/bin/sh -c 'journalctl --no-pager --output cat >/run/result/journal; systemctl exit --force'
StandardOutput=append:/run/result/output
StandardError=append:/run/result/output
TimeoutStartSec=800
UNIT

timeout 900 systemd-nspawn --quiet --directory=/ --volatile=yes --private-network --register=no --keep-unit \
    --machine="rangedb-test-$$" --console=pipe --bind-ro="$binaries:/usr/local/bin" \
    --bind-ro="$repository:/run/repository" --bind="$work/result:/run/result" \
    --bind-ro="$work/units:/etc/systemd/system" --bind-ro="$work/settings:/etc/rangedb" \
    --bind-ro="$work/sysusers:/etc/sysusers.d" --bind-ro="$work/hosts:/etc/hosts" \
    --bind-ro="$work/nsswitch.conf:/etc/nsswitch.conf" --bind-ro="$work/libraries:/run/libraries" \
    --boot -- --unit=test.service </dev/null >"$work/console" 2>&1 || true
if [ ! -e "$work/result/output" ]; then
    cat "$work/console" >&2
    say "systemd test: skipped, systemd cannot run in a container here"
    exit 77
fi
cat "$work/result/output"
if [ ! -e "$work/result/passed" ]; then
    tail -n 40 "$work/result/journal" >&2 || true
    die "the test failed; above are its output and the last lines of the journal"
fi
echo "2 passed, 0 failed"
