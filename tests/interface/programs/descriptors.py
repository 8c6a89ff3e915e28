"""The members of the public protocol, and of the commands that Raft logs store."""

import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorSet,
)
from release import new_folder, run

STORED = "rangedb/internal/v1/raft_command.proto"


def members(tree: Path) -> Iterator[str]:
    """A line for each, with all that must not change."""
    out, protos = new_folder() / "descriptors", tree / "proto"
    files = [*sorted(it.relative_to(protos) for it in protos.glob("rangedb/v1/*.proto")), Path(STORED)]
    flags = ("-I.", "--include_imports", f"--descriptor_set_out={out}")
    run(sys.executable, "-m", "grpc_tools.protoc", *flags, *files, cwd=protos)
    for file in FileDescriptorSet.FromString(out.read_bytes()).file:
        # Generated modules are named after the file.
        scope = f"{file.name}: {file.package}" if file.package == "rangedb.v1" else file.package
        yield from types(scope, file.message_type, file.enum_type)
        for service in file.service:
            for method in service.method:
                request = "stream " * method.client_streaming + method.input_type
                response = "stream " * method.server_streaming + method.output_type
                yield f"{scope}.{service.name}/{method.name}({request}) returns ({response})"


def types(scope: str, messages: Iterable[DescriptorProto], enums: Iterable[EnumDescriptorProto]) -> Iterator[str]:
    for enum in enums:
        yield from (f"{scope}.{enum.name}.{it.name} = {it.number}" for it in enum.value)
    for message in messages:
        name = f"{scope}.{message.name}"
        yield name
        for field in message.field:
            oneof = f" in {message.oneof_decl[field.oneof_index].name}" if field.HasField("oneof_index") else ""
            repeated = "repeated " * (field.label == FieldDescriptorProto.LABEL_REPEATED)
            kind = field.type_name or FieldDescriptorProto.Type.Name(field.type)
            yield f"{name}.{field.name} = {field.number}: {repeated}{kind}{oneof}"
        yield from types(name, message.nested_type, message.enum_type)
