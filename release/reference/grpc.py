"""api.md: the methods, messages and fields of the served gRPC APIs, with the comments from their .proto files."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    ServiceDescriptorProto,
)

from pinfold.proto.generate import run_protoc
from release.reference import ROOT
from release.reference.markdown import blocks, link_pages, table

# Comments by location. A location is a path of field numbers and indexes in descriptor.proto.
type Comments = dict[tuple[int, ...], str]


def regions() -> dict[str, str]:
    """Return the generated regions of the page."""
    return {name: _describe(_compile(f"{name}_v1.proto")) for name in ("node", "podresources", "queues")}


def _compile(name: str) -> FileDescriptorProto:
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory) / "descriptors"
        run_protoc([ROOT / "agent/pinfold/proto" / name], "--include_source_info", f"--descriptor_set_out={output}")
        return FileDescriptorSet.FromString(output.read_bytes()).file[0]


def _describe(file: FileDescriptorProto) -> str:
    comments = {
        tuple(each.path): link_pages(each.leading_comments or each.trailing_comments)
        for each in file.source_code_info.location
    }
    messages = (
        *_message(file.package, message, (FileDescriptorProto.MESSAGE_TYPE_FIELD_NUMBER, index), comments)
        for index, message in enumerate(file.message_type)
    )
    services = (comments[FileDescriptorProto.SERVICE_FIELD_NUMBER, index] for index in range(len(file.service)))
    methods = table(("Method", "Request", "Response", "Description"), _methods(file, comments))
    return blocks(methods, *(" ".join(each.split()) for each in services), *messages)


def _methods(file: FileDescriptorProto, comments: Comments) -> Iterator[tuple[str, ...]]:
    for number, service in enumerate(file.service):
        for index, method in enumerate(service.method):
            path = (FileDescriptorProto.SERVICE_FIELD_NUMBER, number, ServiceDescriptorProto.METHOD_FIELD_NUMBER, index)
            request, response = (_short_name(file.package, each) for each in (method.input_type, method.output_type))
            stream = "stream of " if method.server_streaming else ""
            yield (
                f"`{file.package}.{service.name}/{method.name}`",
                f"`{request}`",
                f"{stream}`{response}`",
                comments[path],
            )


def _message(package: str, message: DescriptorProto, path: tuple[int, ...], comments: Comments) -> Iterator[str]:
    """Yield the heading, description and tables of one message. A message without fields yields nothing."""
    if not message.field:
        return
    fields = (
        (
            f"`{field.name}`",
            f"`{_type(package, message, field)}`",
            comments[*path, DescriptorProto.FIELD_FIELD_NUMBER, index],
        )
        for index, field in enumerate(message.field)
    )
    yield from (f"#### {package}.{message.name}", comments[path], table(("Field", "Type", "Description"), fields))
    for number, enum in enumerate(message.enum_type):
        prefix = (*path, DescriptorProto.ENUM_TYPE_FIELD_NUMBER, number, enum.VALUE_FIELD_NUMBER)
        values = ((f"`{value.name}`", comments[*prefix, index]) for index, value in enumerate(enum.value))
        yield table((f"`{message.name}.{enum.name}`", "Description"), values)


def _type(package: str, message: DescriptorProto, field: FieldDescriptorProto) -> str:
    """Return a field's type as it is written in a .proto file."""
    name = (
        _short_name(package, field.type_name)
        or FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    )
    for entry in message.nested_type:
        if entry.options.map_entry and name == f"{message.name}.{entry.name}":
            return f"map<{', '.join(_type(package, entry, each) for each in entry.field)}>"
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        return f"repeated {name}"
    return f"optional {name}" if field.proto3_optional else name


def _short_name(package: str, full_name: str) -> str:
    return full_name.removeprefix(f".{package}.").removeprefix(".")
