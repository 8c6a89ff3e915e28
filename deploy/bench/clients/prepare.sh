#!/usr/bin/env bash
# Builds and installs the programs of the benchmark of clients, in the cache folder. The arguments select among rust,
# python, typescript, go and previous, which stands for the Python and TypeScript clients of the previous release.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../lib.sh"
cd "$repository"
sources=$repository/deploy/bench/clients
programs=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/bench-clients
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$programs"

install_python() { # NAME SOURCE_OF_THE_PACKAGE
    local tools
    tools=$(deploy/python-tools.sh)
    export PIP_DISABLE_PIP_VERSION_CHECK=1
    # Without isolation, because the grpcio-tools of the previous release have no wheel for this Python.
    "$tools/pip" wheel --quiet --no-index --no-deps --no-build-isolation --wheel-dir "$work/$1" "$2"
    python3 -m venv --clear "$programs/$1"
    "$programs/$1/bin/pip" install --quiet --only-binary :all: --requirement "$sources/python/requirements.txt" "$work/$1"/*.whl
}

install_typescript() { # NAME CHECKOUT
    local package
    package=$("$2/deploy/npm-package.sh" "$work/$1")
    rm -rf "${programs:?}/$1"
    cp -r "$sources/typescript" "$programs/$1"
    npm install --prefix "$programs/$1" --loglevel error --no-audit --no-fund --no-save "$package" >/dev/null
}

[ $# -gt 0 ] || set -- python typescript go previous rust
for name; do
    say "bench: preparing $name"
    case $name in
        rust)
            # With rangedb-cli among the packages, the libraries have the features of its build, and are reused.
            "${CARGO:-cargo}" build --release --locked -p rangedb-cli -p rangedb-bench-client \
                --features rangedb-bench-client/postgres --bin rangedb-bench-client
            cp "$target_dir/release/rangedb-bench-client" "$programs/rust"
            ;;
        python)
            copy_python_source "$work/source"
            install_python python "$work/source/client/python"
            ;;
        typescript) install_typescript typescript "$repository" ;;
        go)
            tools=$(deploy/go-tools.sh)
            PATH=$tools:$PATH go build -C "$sources/go" -o "$programs/go"
            ;;
        previous)
            mkdir "$work/previous"
            git archive "$previous_release" LICENSE client proto | tar -x -C "$work/previous"
            ln -s "$repository/deploy" "$work/previous/"
            install_python python-previous "$work/previous/client/python"
            install_typescript typescript-previous "$work/previous"
            ;;
        *) die "unknown program $name; use rust, python, typescript, go or previous" ;;
    esac
done
