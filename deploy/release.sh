#!/usr/bin/env bash
# release.sh [TAG]: writes a release to dist/ (or RANGEDB_DIST_DIR): the packages of `package.sh`, the images of the
# database and the operator, a chart that names them, and checksums. It needs no Docker, and publishes nothing.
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
[ "$(cli --version)" = "rangedb-cli $version" ] || die "the programs in $binaries do not have version $version"
write_image rangedb "$binaries/rangedb-cli"
[ -n "${RANGEDB_BIN_DIR:-}" ] || portable_cargo deploy/operator/Cargo.toml build --release --locked
if [ -x "$binaries/rangedb-operator" ]; then
    write_image rangedb-operator "$binaries/rangedb-operator"
else
    say "release: THE OPERATOR'S IMAGE IS NOT WRITTEN, because RANGEDB_BIN_DIR has no rangedb-operator"
fi
"$repository/deploy/package.sh" "$work"/out/*
