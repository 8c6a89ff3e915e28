#!/bin/sh
# The C++ compiler that `.cargo/portable.toml` gives to build scripts. It compiles RocksDB's sources in
# groups: most of the time of a single file goes into the same headers, so a group takes half as long as
# its files one by one. (RocksDB supports this: its own Makefile has it as `unity.a`.) The first file of a
# group stands for all, the others become empty objects. Every other call goes to the compiler unchanged.
# Another compiler is chosen by CXX, as always.
group=12
sources=rocksdb_lib_sources.txt

for argument; do
    case $argument in
        rocksdb/*.cc) [ -f "$sources" ] && file=${argument#rocksdb/} ;;
    esac
done
number=$([ -z "${file:-}" ] || grep -nxF "$file" "$sources" | head -n 1 | cut -d: -f1)
[ -n "$number" ] || exec c++ "$@"

# The compiler reads a list of includes from its input in place of the file.
count=$#
while [ "$count" -gt 0 ]; do
    if [ "$1" = "rocksdb/$file" ]; then set -- "$@" -x c++ -; else set -- "$@" "$1"; fi
    shift
    count=$((count - 1))
done
if [ $((number % group)) -eq 1 ]; then
    # build_version.cc is compiled by itself, from another place.
    sed -n "$number,$((number + group - 1))p" "$sources" | grep -vx util/build_version.cc |
        sed 's|.*|#include "rocksdb/&"|'
fi | c++ "$@"
