#!/usr/bin/env bash
# release.sh [TAG]: writes a release to dist/ (or RANGEDB_DIST_DIR): the packages of `package.sh`, the images of the
# database and the operator, a chart that names them, and checksums. It needs no Docker, and publishes nothing.
# With a TAG, the programs must run on Debian 12.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

version=$(version_in Cargo.toml)
PATH=${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/helm-4/bin:$PATH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/out"

# The names begin differently from those of the packages, which users select by patterns such as rangedb-*.tgz.
write_image() { # NAME PROGRAM
    require_portable "$2"
    "$repository/deploy/image-archive.sh" "$1:$version" "$2" | gzip -n >"$work/out/image-$1-$version-linux-$(uname -m).tar.gz"
}

# Prints the versions of glibc and libgcc that a program needs, and that Debian 12 does not have.
versions_beyond_debian_12() { # PROGRAM
    local needed newest_there newest
    needed=$(readelf --version-info --wide "$1") || die "readelf cannot read $1"
    for newest_there in GLIBC_2.36 GCC_12.0.0; do
        newest=$(grep -oE "\b${newest_there%_*}_[0-9.]+" <<<"$needed $newest_there" | sort -V | tail -n 1)
        [ "$newest" = "$newest_there" ] || echo "$newest"
    done
}

# Without a tag, the release is for the builder's own machines, which may well be newer. Images bring their libraries.
check_libraries() { # TAG
    local program beyond problem
    for program in rangedb-cli "${servers[@]}"; do
        beyond=$(versions_beyond_debian_12 "$binaries/$program")
        [ -n "$beyond" ] || continue
        problem="$program does not run on Debian 12, because it needs ${beyond//$'\n'/, }"
        [ -z "$1" ] || die "$problem; build the release of a tag on Debian 12, with its compiler"
        say "release: $problem"
    done
}

write_chart() {
    cp -rL "$repository/deploy/helm/rangedb" "$work/"
    sed -Ei "s/^(  tag: |  image: rangedb-operator:)local\b/\1$version/" "$work/rangedb/values.yaml"
    helm package "$work/rangedb" --app-version "$version" --destination "$work" >/dev/null
    mv "$work/rangedb-$version.tgz" "$work/out/chart-rangedb-$version.tgz"
}

[ "${1:-v$version}" = "v$version" ] || die "the tag is $1, but Cargo.toml has version $version, whose tag is v$version"
for file in deploy/operator/Cargo.toml deploy/helm/rangedb/Chart.yaml client/python/pyproject.toml client/typescript/package.json; do
    [ "$(version_in $file)" = "$version" ] || die "$file has version $(version_in $file), but Cargo.toml has $version"
done
hash helm dpkg-shlibdeps || die "a release needs Helm and dpkg-dev"

write_chart
build_portable
check_libraries "${1:-}"
[ "$(cli --version)" = "rangedb-cli $version" ] || die "the programs in $binaries do not have version $version"
write_image rangedb "$binaries/rangedb-cli"
[ -n "${RANGEDB_BIN_DIR:-}" ] || portable_cargo deploy/operator/Cargo.toml build --release --locked
if [ -x "$binaries/rangedb-operator" ]; then
    write_image rangedb-operator "$binaries/rangedb-operator"
else
    say "release: THE OPERATOR'S IMAGE IS NOT WRITTEN, because RANGEDB_BIN_DIR has no rangedb-operator"
fi
"$repository/deploy/package.sh" "$work"/out/*
