"""Released messages, oneofs, enums and services have the members of their release, no fewer and no more.

Rust programs write full literals of the generated structs, match all variants, and implement the services.
"""

import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import DescriptorProto, EnumDescriptorProto, FileDescriptorSet
from releases import Failure, extract, new_folder, run

# The members of a type as text, by their names.
Members = dict[str, str]


def check(release: str, tree: Path) -> None:
    current, problems = dict(definitions(tree)), []
    for name, old in definitions(extract(release, "proto")):
        if (new := current.get(name)) is None:
            problems.append(f"{name} was removed")
            continue
        problems += [f"{name} has gained {it}" for it in new if it not in old]
        problems += [f"{name} has lost or changed {it}" for it in old if old[it] != new.get(it)]
    if problems:
        raise Failure("\n".join([*problems, 'See "Extend an interface" in docs/internals/extending.md.']))


def definitions(tree: Path) -> Iterator[tuple[str, Members]]:
    out, protos = new_folder() / "descriptors", tree / "proto"
    files = sorted(it.relative_to(protos) for it in protos.glob("rangedb/v1/*.proto"))
    run(sys.executable, "-m", "grpc_tools.protoc", "-I.", f"--descriptor_set_out={out}", *files, cwd=protos)
    for file in FileDescriptorSet.FromString(out.read_bytes()).file:
        yield from types(file.package, file.message_type, file.enum_type)
        for service in file.service:
            for method in service.method:
                method.ClearField("options")
            yield f"{file.package}.{service.name}", {it.name: str(it) for it in service.method}


def types(
    scope: str, messages: Iterable[DescriptorProto], enums: Iterable[EnumDescriptorProto]
) -> Iterator[tuple[str, Members]]:
    for enum in enums:
        yield f"{scope}.{enum.name}", {it.name: str(it.number) for it in enum.value}
    for message in messages:
        name, members = f"{scope}.{message.name}", {}
        for field in message.field:
            oneof = message.oneof_decl[field.oneof_index].name if field.HasField("oneof_index") else ""
            members[field.name] = str((field.number, field.label, field.type, field.type_name, field.json_name, oneof))
        yield name, members
        yield from types(name, message.nested_type, message.enum_type)
