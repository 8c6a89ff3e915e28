#!/usr/bin/env bash
# Starts the three units with the example settings under a systemd of their own (systemd-nspawn), then logs in, writes
# a key and reads it. Needs root, and no installation: /usr of this machine is mounted read-only, the rest is empty.
# Exits with 77 where that is not possible.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
here=$repository/deploy/systemd

# In the container: the commands of an administrator and a user.
if [ "${1:-}" = inside ]; then
    export RANGEDB_CERTS_DIR=/etc/rangedb/certs RANGEDB_ENDPOINTS=a:8081 HOME=/run PATH=/usr/local/bin:$PATH
    for port in 8280 8180 8080; do
        wait_for 60 rangedb-cli health "a:$port" 2>/dev/null || rangedb-cli health "a:$port"
    done
    first_key=/var/lib/rangedb/placement/first-admin-key
    wait_for 10 test -e "$first_key" || die "there is no $first_key"
    RANGEDB_API_KEY_FILE=$first_key \
        rangedb-cli auth user create admin --role admin <<<"a long password"
    rangedb-cli login --user admin <<<"a long password"
    rangedb-cli put greeting hello
    systemctl restart rangedb-storage-node rangedb-placement rangedb-gateway
    wait_for 60 rangedb-cli health a:8080 2>/dev/null || rangedb-cli health a:8080
    [ "$(rangedb-cli --timeout 30s get greeting)" = hello ]
    # All of them end by themselves, before systemd kills them.
    systemctl stop 'rangedb-*.service'
    for unit in placement storage-node gateway; do
        [ "$(systemctl show --value --property Result "rangedb-$unit")" = success ]
    done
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
mkdir -p "$work"/{units,settings,sysusers,result}
cp -r "$here"/rangedb-* "$work/units"
for kind in placement storage-node gateway; do
    # The only machine is a.
    sed -E 's/, "(2=)?b:8281", "(3=)?c:8281"//' "$here/$kind.toml" >"$work/settings/$kind.toml"
done
cli --certs-dir "$work/authority" cert create-ca
cli --certs-dir "$work/authority" cert create-node a --out "$work/settings/certs"
# With a user id that is known outside, too.
sed 's/ - / 65532 /' "$here/sysusers.conf" >"$work/sysusers/rangedb.conf"
chown -R 65532 "$work/settings/certs"
echo '127.0.0.1 a localhost' >"$work/hosts"
printf '%s: files\n' passwd group shadow hosts >"$work/nsswitch.conf"
cat >"$work/units/test.service" <<'UNIT'
[Unit]
Wants=rangedb-placement.service rangedb-storage-node.service rangedb-gateway.service
After=rangedb-placement.service rangedb-storage-node.service rangedb-gateway.service
[Service]
Type=oneshot
ExecStart=/bin/bash /run/repository/deploy/systemd/test.sh inside
ExecStopPost=/bin/sh -c 'journalctl --no-pager --output cat >/run/result/journal; systemctl exit --force'
StandardOutput=append:/run/result/output
StandardError=append:/run/result/output
TimeoutStartSec=300
UNIT

timeout 400 systemd-nspawn --quiet --directory=/ --volatile=yes --private-network --register=no --keep-unit \
    --machine="rangedb-test-$$" --console=pipe --bind-ro="$binaries:/usr/local/bin" \
    --bind-ro="$repository:/run/repository" --bind="$work/result:/run/result" \
    --bind-ro="$work/units:/etc/systemd/system" --bind-ro="$work/settings:/etc/rangedb" \
    --bind-ro="$work/sysusers:/etc/sysusers.d" --bind-ro="$work/hosts:/etc/hosts" \
    --bind-ro="$work/nsswitch.conf:/etc/nsswitch.conf" --boot -- --unit=test.service \
    </dev/null >"$work/console" 2>&1 || true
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
echo "1 passed, 0 failed"
