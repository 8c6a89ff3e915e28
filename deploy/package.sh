#!/usr/bin/env bash
# Writes the packages to dist/ (or RANGEDB_DIST_DIR): an archive of the programs, a Debian package, the Python wheel
# and source package, the npm package, the files in the arguments, and their checksums.
# The programs are fully optimised and contain RocksDB, jemalloc, zstd and libstdc++.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

dist=$(realpath -m "${RANGEDB_DIST_DIR:-$repository/dist}")
version=$(version_in Cargo.toml)
name=rangedb-$version-linux-$(uname -m)
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# The contents of the archive, from which the Debian package is filled too.
tree=$work/$name
mkdir -p "$tree/bin" "$work/out"

copy_programs() {
    local program
    for program in rangedb-cli "${servers[@]}"; do
        strip --remove-section=.comment -o "$tree/bin/$program" "$binaries/$program"
    done
    ln -s rangedb-cli "$tree/bin/rangedb"
}

copy_documents() {
    python3 "$repository/deploy/copy-documents.py" "$tree"
    cp -r "$repository/deploy/systemd" "$repository/deploy/monitoring" "$tree/"
    rm "$tree/systemd/test.sh"
    {
        echo "The programs contain RocksDB (Apache-2.0), jemalloc (BSD-2-Clause), LZ4 (BSD-2-Clause),"
        echo "Zstandard (BSD-3-Clause), libstdc++ (GPL-3.0-or-later WITH GCC-exception-3.1), and these Rust crates:"
        echo
        (cd "$repository" && "${CARGO:-cargo}" tree --locked -p rangedb-cli --edges normal,no-proc-macro \
            --prefix none --format '{p}: {l}') | sed '/^rangedb-/d; s/ (\*)$//' | sort -u
    } >"$tree/THIRD-PARTY"
}

# The layout of share/ is that of /usr/local/share, where the shells and man look by default.
write_completions_and_man_pages() {
    local cli=$tree/bin/rangedb-cli share=$tree/share
    mkdir -p "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
    "$cli" completions bash >"$share/bash-completion/completions/rangedb-cli"
    "$cli" completions zsh >"$share/zsh/site-functions/_rangedb"
    "$cli" completions fish >"$share/fish/vendor_completions.d/rangedb-cli.fish"
    "$cli" man-pages "$share/man/man1" 2>"$work/man.log" || die "no man pages: $(cat "$work/man.log")"
    gzip -9n "$share"/man/man1/*.1
    # Bash, fish and man look for a file with the name of the program.
    ln -s rangedb-cli "$share/bash-completion/completions/rangedb"
    ln -s rangedb-cli.fish "$share/fish/vendor_completions.d/rangedb.fish"
    ln -s rangedb-cli.1.gz "$share/man/man1/rangedb.1.gz"
}

write_archive() {
    # The programs share much code, which a window of their size finds.
    tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$work" -c "$name" |
        xz --threads=1 --lzma2=preset=6,dict=64MiB >"$work/out/$name.tar.xz"
}

write_debian_package() {
    local root=$work/debian/rangedb depends system
    local units=$root/lib/systemd/system documents=$root/usr/share/doc/rangedb
    mkdir -p "$root"/{DEBIAN,etc/rangedb,usr/lib/sysusers.d,usr/share/rangedb} "$units" "$documents"
    cp -a "$tree"/{bin,share} "$root/usr/"
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    cp -r "$tree"/systemd/rangedb-* "$units/"
    sed -i 's|=/usr/local/bin/|=/usr/bin/|' "$units"/*.service
    cp "$tree"/systemd/*.toml "$root/etc/rangedb/"
    cp "$tree/systemd/sysusers.conf" "$root/usr/lib/sysusers.d/rangedb.conf"
    cp -r "$tree/monitoring" "$root/usr/share/rangedb/"
    python3 "$repository/deploy/copy-documents.py" "$documents"
    cp "$tree/THIRD-PARTY" "$documents/"
    cp "$tree/LICENSE" "$documents/copyright"
    gzip -9n <"$tree/CHANGELOG.md" >"$documents/changelog.gz"

    install -m 755 "$repository"/deploy/debian/{postinst,prerm,postrm} "$root/DEBIAN/"
    (cd "$root" && find etc -type f -printf '/%p\n' | sort) >"$root/DEBIAN/conffiles"
    (cd "$root" && find lib usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"
    # dpkg-shlibdeps wants the layout of a source package.
    touch "$work/debian/control"
    # A compiler from outside the distribution may put its own libgcc first, which belongs to no package.
    system=/lib/$(dpkg-architecture -qDEB_HOST_MULTIARCH)
    depends=$(cd "$work" && dpkg-shlibdeps -l"$system" -O "$root"/usr/bin/rangedb-* | sed 's/^shlibs:Depends=//')
    sed -e "s/@VERSION@/$version/" -e "s/@ARCHITECTURE@/$(dpkg --print-architecture)/" -e "s/@DEPENDS@/$depends/" \
        -e "s/@SIZE@/$(du -sk "$root" | cut -f1)/" "$repository/deploy/debian/control" >"$root/DEBIAN/control"
    dpkg-deb --root-owner-group -Zxz --build "$root" "$work/out" >/dev/null
}

write_python_packages() {
    local tools
    tools=$("$repository/deploy/python-tools.sh")
    copy_python_source "$work/source"
    replace_links "$work/source/client/python/README.md" client/python
    # The wheel is built from the source package, which shows that it is complete.
    "$tools/python" -m build --no-isolation --outdir "$work/out" "$work/source/client/python" >"$work/python.log" 2>&1 ||
        die "the Python packages could not be built: $(tail -n 20 "$work/python.log")"
}

build_portable
# Only after the build: cargo compiles RocksDB and all other C libraries again when this variable changes.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repository" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
copy_programs
copy_documents
write_completions_and_man_pages
write_archive
if command -v dpkg-shlibdeps >/dev/null 2>&1; then
    write_debian_package
else
    say "package: NO DEBIAN PACKAGE IS WRITTEN, because dpkg-dev is not installed"
fi
write_python_packages
"$repository/deploy/npm-package.sh" "$work/out" >/dev/null
[ $# = 0 ] || cp -- "$@" "$work/out/"
checksums=$(cd "$work/out" && sha256sum -- *)
echo "$checksums" >"$work/out/SHA256SUMS"

mkdir -p "$dist"
rm -f "$dist"/{,image-,chart-}rangedb[-_]*.{tar.xz,deb,whl,tar.gz,tgz}
cp "$work"/out/* "$dist/"
(cd "$dist" && du -h --apparent-size -- *)
