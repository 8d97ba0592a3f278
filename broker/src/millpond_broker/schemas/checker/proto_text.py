"""Prints a Protobuf descriptor as the .proto file that it could have been made from."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any, Final

from google.protobuf import descriptor_pb2 as pb

Field = pb.FieldDescriptorProto

_LABELS: Final = {Field.LABEL_REQUIRED: "required ", Field.LABEL_REPEATED: "repeated "}
RANGE_END: Final = (1 << 29) - 1
"""The highest number of a field."""
ENUM_END: Final = (1 << 31) - 1


def format_proto_file(file: pb.FileDescriptorProto) -> str:
    """Return the .proto source text for a file descriptor."""
    return "\n".join(_file_lines(file)) + "\n"


def _file_lines(file: pb.FileDescriptorProto) -> Iterator[str]:
    is_proto3 = file.syntax == "proto3"
    yield f'syntax = "{file.syntax or "proto2"}";'
    if file.package:
        yield f"package {file.package};"
    for number, name in enumerate(file.dependency):
        word = (
            "public "
            if number in file.public_dependency
            else "weak "
            if number in file.weak_dependency
            else ""
        )
        yield f"import {word}{json.dumps(name)};"
    for option in _option_texts(file.options):
        yield f"option {option};"
    for enum in file.enum_type:
        yield from _enum_lines(enum)
    for message in file.message_type:
        yield from _message_lines(message, is_proto3=is_proto3)
    yield from _extension_lines(file.extension, is_proto3=is_proto3)
    for service in file.service:
        yield f"service {service.name} {{"
        for method in service.method:
            takes, gives = ("stream " * flag for flag in (method.client_streaming, method.server_streaming))
            yield f"  rpc {method.name}({takes}{method.input_type}) returns ({gives}{method.output_type});"
        yield "}"


def _message_lines(message: pb.DescriptorProto, *, is_proto3: bool) -> Iterator[str]:
    yield f"message {message.name} {{"
    inner: list[str] = [f"option {option};" for option in _option_texts(message.options)]
    entries = {nested.name: nested for nested in message.nested_type if nested.options.map_entry}
    for enum in message.enum_type:
        inner += _enum_lines(enum)
    for nested in message.nested_type:
        if not nested.options.map_entry:
            inner += _message_lines(nested, is_proto3=is_proto3)
    printed_oneofs = set()
    for field in message.field:
        if field.HasField("oneof_index") and not field.proto3_optional:
            if field.oneof_index not in printed_oneofs:
                printed_oneofs.add(field.oneof_index)
                inner.append(f"oneof {message.oneof_decl[field.oneof_index].name} {{")
                members = [each for each in message.field if _is_in_oneof(each, field.oneof_index)]
                inner += [
                    f"  {_field_line(each, entries, is_proto3=is_proto3, is_in_oneof=True)}"
                    for each in members
                ]
                inner.append("}")
        else:
            inner.append(_field_line(field, entries, is_proto3=is_proto3))
    inner += _extension_lines(message.extension, is_proto3=is_proto3)
    for each in message.extension_range:
        inner.append(f"extensions {_range_text(each.start, each.end - 1, RANGE_END)};")
    inner += _reserved_ranges([(each.start, each.end - 1) for each in message.reserved_range], RANGE_END)
    inner += _reserved_names(message.reserved_name)
    yield from (f"  {line}" for line in inner)
    yield "}"


def _is_in_oneof(field: Field, oneof: int) -> bool:
    return field.HasField("oneof_index") and field.oneof_index == oneof and not field.proto3_optional


def _field_line(
    field: Field, entries: dict[str, pb.DescriptorProto], *, is_proto3: bool, is_in_oneof: bool = False
) -> str:
    options = list(_option_texts(field.options))
    if field.HasField("default_value"):
        is_text = field.type == Field.TYPE_STRING
        value = json.dumps(field.default_value, ensure_ascii=False) if is_text else field.default_value
        options.append(f'default = "{value}"' if field.type == Field.TYPE_BYTES else f"default = {value}")
    if field.HasField("json_name"):
        options.append(f"json_name = {json.dumps(field.json_name)}")
    end = f" {field.name} = {field.number}{_in_brackets(options)};"
    entry = entries.get(field.type_name.rpartition(".")[2]) if field.label == Field.LABEL_REPEATED else None
    if entry is not None and field.type == Field.TYPE_MESSAGE:
        return f"map<{_type_name(entry.field[0])}, {_type_name(entry.field[1])}>{end}"
    label = _LABELS.get(field.label, "")
    if not label and not is_in_oneof and (field.proto3_optional or not is_proto3):
        label = "optional "
    return f"{label}{_type_name(field)}{end}"


def _in_brackets(options: list[str]) -> str:
    return f" [{', '.join(options)}]" if options else ""


def _type_name(field: Field) -> str:
    return field.type_name or Field.Type.Name(field.type).removeprefix("TYPE_").lower()


def _enum_lines(enum: pb.EnumDescriptorProto) -> Iterator[str]:
    yield f"enum {enum.name} {{"
    yield from (f"  option {option};" for option in _option_texts(enum.options))
    for value in enum.value:
        yield f"  {value.name} = {value.number}{_in_brackets([*_option_texts(value.options)])};"
    reserved = [(each.start, each.end) for each in enum.reserved_range]
    yield from (
        f"  {line}" for line in (*_reserved_ranges(reserved, ENUM_END), *_reserved_names(enum.reserved_name))
    )
    yield "}"


def _extension_lines(extensions: Iterable[Field], *, is_proto3: bool) -> Iterator[str]:
    for field in extensions:
        yield f"extend {field.extendee} {{ {_field_line(field, {}, is_proto3=is_proto3)} }}"


def _reserved_ranges(ranges: list[tuple[int, int]], end: int) -> list[str]:
    return [f"reserved {', '.join(_range_text(*each, end) for each in ranges)};"] if ranges else []


def _reserved_names(names: Iterable[str]) -> list[str]:
    texts = ", ".join(json.dumps(name) for name in names)
    return [f"reserved {texts};"] if texts else []


def _range_text(first: int, last: int, end: int) -> str:
    if first == last:
        return str(first)
    return f"{first} to {'max' if last >= end else last}"


def _option_texts(options: Any) -> Iterator[str]:
    """Yield the options that protoc knows. Custom options are left out: a descriptor has them without their
    names.
    """
    for field, value in options.ListFields():
        if field.name == "map_entry" or field.message_type is not None:
            continue
        if field.enum_type is not None:
            yield f"{field.name} = {field.enum_type.values_by_number[value].name}"
        elif isinstance(value, str):
            yield f"{field.name} = {json.dumps(value, ensure_ascii=False)}"
        else:
            yield f"{field.name} = {str(value).lower()}"
