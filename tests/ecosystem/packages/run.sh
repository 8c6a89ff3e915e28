#!/usr/bin/env bash
# Uses the packages as a user would, outside the checkout.
#   packages   the archive, the Debian package and the Python and npm packages in dist/, and `cargo package` of the client
#   install    `cargo install` and `pip install` from the git URL of this repository, at its last commit
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"

dist=$(realpath -m "${RANGEDB_DIST_DIR:-$repository/dist}")
work=$(mktemp -d)
trap 'end_process "$work" dev KILL 10; rm -rf "$work"' EXIT
cd "$work"
export PIP_DISABLE_PIP_VERSION_CHECK=1
unset LD_LIBRARY_PATH ROCKSDB_LIB_DIR MALLOC_CONF

install_python_client() { # NAME REQUIREMENT
    python3 -m venv "$1"
    "$1/bin/pip" install --quiet --no-cache-dir "$2"
}

# Starts a database with this program, and writes and reads keys with it and with each of the Python clients.
check_program() { # PROGRAM PYTHON_CLIENT…
    local program=$1 address client statistics
    shift
    statistics=$(MALLOC_CONF=confirm_conf:true "$program" --version 2>&1)
    [[ $statistics == *'Set conf value: dirty_decay_ms:1000'* ]] || die "$program lacks the allocator's settings"

    rm -rf data dev.log
    launch "$work" dev "$program" dev --data-dir data --listen 127.0.0.1:0 --http-listen 127.0.0.1:0
    wait_for 60 grep -qs '^ready ' dev.log || die "$program does not serve: $(cat dev.log)"
    address=$(sed -n 's/^ready grpc=\([^ ]*\).*/\1/p' dev.log)
    "$program" --endpoints "$address" put greeting hello >/dev/null
    [ "$("$program" --endpoints "$address" get greeting)" = hello ] || die "$program reads another value"
    for client in "$@"; do
        "$client/bin/python" - "$address" "$client" <<'PYTHON'
import sys
from rangedb import Client

with Client(sys.argv[1]) as db:
    assert db.get("greeting") == b"hello"
    db.put("client", sys.argv[2])
PYTHON
        [ "$("$program" --endpoints "$address" get client)" = "$client" ] || die "the put of $client is missing"
    done
    [ ! -d node_modules/rangedb ] || node --input-type module - "$(sed -n 's/^ready .*http=\([^ ]*\).*/\1/p' dev.log)" <<'NODE'
import { strictEqual } from "node:assert";
import { Client } from "rangedb";

strictEqual(await new Client(process.argv[2]).get("greeting"), "hello");
NODE
    end_process "$work" dev TERM 30 || die "$program does not stop"
    say "ok: ${program#"$work"/}, with the Python client from: $*"
}

check_servers() { # FOLDER
    local server
    for server in "${servers[@]}"; do "$1/$server" --version >/dev/null; done
}

check_completions_and_man_pages() { # SHARE FOLDER_OF_ZSH
    local name
    for name in rangedb rangedb-cli; do
        bash -c 'source "$1" && complete -p "$2"' - "$1/bash-completion/completions/$name" "$name" >/dev/null ||
            die "$1 has no completion of $name for bash"
        grep -q "^complete -c $name " "$1/fish/vendor_completions.d/$name.fish" || die "$1 has no completion of $name for fish"
        grep -Eq "^#compdef.* $name( |$)" "$1/zsh/$2/_rangedb" || die "$1 has no completion of $name for zsh"
        [[ $(zcat "$1/man/man1/$name.1.gz") == *'Exit codes'* ]] || die "$1 has no man page of $name"
    done
    [[ $(zcat "$1/man/man1/rangedb-cli-admin-rewind.1.gz") == *'dry\-run'* ]] || die "$1 lacks the man pages of commands"
}

case ${1:-} in
    packages)
        (cd "$dist" && sha256sum --check --quiet SHA256SUMS)
        install_python_client wheel "$dist"/rangedb-*.whl
        install_python_client sdist "$dist"/rangedb-*.tar.gz
        npm install --loglevel error --offline --no-audit --no-fund --prefix . "$dist"/rangedb-*.tgz >/dev/null

        mkdir archive
        tar -xf "$dist"/rangedb-*.tar.xz -C archive --strip-components 1
        check_servers archive/bin
        check_completions_and_man_pages archive/share site-functions
        check_program "$work/archive/bin/rangedb" wheel sdist

        dpkg-deb --extract "$dist"/rangedb_*.deb deb
        check_servers deb/usr/bin
        check_completions_and_man_pages deb/usr/share vendor-completions
        check_program "$work/deb/usr/bin/rangedb" wheel
        for server in "${servers[@]}" rangedb-server; do
            read -r program settings < <(sed -n 's/^ExecStart=\(\S*\) .*--config /\1 /p' "deb/lib/systemd/system/$server.service")
            [[ -x deb$program && -f deb$settings ]] || die "$server.service names files that the package lacks"
        done

        mkdir -p unpacked/{sdist,npm}
        python3 -m zipfile --extract "$dist"/rangedb-*.whl unpacked/wheel
        tar -xf "$dist"/rangedb-*.tar.gz -C unpacked/sdist
        tar -xf "$dist"/rangedb-*.tgz -C unpacked/npm
        "$repository/tests/ecosystem/packages/links.py" archive deb unpacked/*

        cd "$repository"
        "${CARGO:-cargo}" package --locked --allow-dirty -p rangedb-types -p rangedb-host -p rangedb-proto -p rangedb-grpc -p rangedb-client
        ;;
    install)
        "${CARGO:-cargo}" install --locked --git "file://$repository" --root "$work/cargo" rangedb-cli </dev/null
        install_python_client git "git+file://$repository#subdirectory=client/python"
        check_program "$work/cargo/bin/rangedb-cli" git
        ;;
    *) die "usage: run.sh packages|install" ;;
esac
