#!/usr/bin/env bash
# Generates the messages from the protos. With --check it changes nothing, and fails if they are outdated.
set -euo pipefail
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
protos=(rangedb/v1/{auth,errors,key_value,queries,transactions}.proto)

# A descriptor set has no comments, so the result changes only with the messages.
protoc -I ../../../../proto --descriptor_set_out="$work/descriptors" "${protos[@]}"
go build -o "$work/protoc-gen-go" google.golang.org/protobuf/cmd/protoc-gen-go
options=(--go_opt=paths=source_relative)
for proto in "${protos[@]}"; do options+=("--go_opt=M$proto=rangedb/internal/wire;wire"); done
protoc --descriptor_set_in="$work/descriptors" --plugin="$work/protoc-gen-go" --go_out="$work" "${options[@]}" "${protos[@]}"

for file in "$work"/rangedb/v1/*.pb.go; do
    # Leaves out the version of protoc, and names the registries of wire.go.
    sed -e '/^\/\/[[:space:]]*protoc  /d' \
        -e 's/File: protoimpl.DescBuilder{$/TypeRegistry: \&types,\n&\nFileRegistry: \&files,/' "$file" | gofmt >"$work/result"
    if [ "${1:-}" != --check ]; then
        cp "$work/result" "${file##*/}"
    elif ! cmp -s "$work/result" "${file##*/}"; then
        echo "${file##*/} is outdated; run client/go/internal/wire/generate.sh" >&2
        exit 1
    fi
done
