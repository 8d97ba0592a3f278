"""Which changes of a Protobuf schema break readers.

The rules are those of https://protobuf.dev/programming-guides/proto3/#updating. In addition, a name keeps its
number, since its old values would otherwise be lost, or read under another name.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pb2 as pb

Field = pb.FieldDescriptorProto

_SCALARS: Final[Mapping[int, str]] = MappingProxyType(
    {
        Field.TYPE_INT32: "a number",
        Field.TYPE_INT64: "a number",
        Field.TYPE_UINT32: "a number",
        Field.TYPE_UINT64: "a number",
        Field.TYPE_BOOL: "a number",
        Field.TYPE_ENUM: "a number",
        Field.TYPE_SINT32: "a zigzag number",
        Field.TYPE_SINT64: "a zigzag number",
        Field.TYPE_FIXED32: "a fixed 32-bit number",
        Field.TYPE_SFIXED32: "a fixed 32-bit number",
        Field.TYPE_FIXED64: "a fixed 64-bit number",
        Field.TYPE_SFIXED64: "a fixed 64-bit number",
        Field.TYPE_FLOAT: "a float",
        Field.TYPE_DOUBLE: "a double",
        Field.TYPE_STRING: "text or bytes",
        Field.TYPE_BYTES: "text or bytes",
    }
)
"""Types with the same description are compatible on the wire."""


_LABELS: Final[Mapping[int, str]] = MappingProxyType(
    {Field.LABEL_OPTIONAL: "single", Field.LABEL_REPEATED: "repeated", Field.LABEL_REQUIRED: "required"}
)


class _Type(NamedTuple):
    package: str
    message: pb.DescriptorProto
    is_own: bool
    """Whether the type is defined in the schema itself, rather than in an import."""


class _SchemaTypes:
    """The message types of a schema and of its imports, by full name."""

    def __init__(self, files: Sequence[pb.FileDescriptorProto]) -> None:
        self.file = files[0]
        self.types: dict[str, _Type] = {}
        for number, file in enumerate(files):
            prefix = f".{file.package}" if file.package else ""
            self._add(prefix, file.message_type, file.package, is_own=number == 0)

    def _add(self, prefix: str, messages: Any, package: str, *, is_own: bool) -> None:
        for message in messages:
            name = f"{prefix}.{message.name}"
            self.types[name] = _Type(package, message, is_own)
            self._add(name, message.nested_type, package, is_own=is_own)

    def local_name(self, name: str) -> str:
        """Return the name of a type without its package."""
        package = self.types[name].package if name in self.types else ""
        return name.removeprefix(f".{package}").removeprefix(".")

    def map_entry_type(self, field: Field) -> pb.DescriptorProto | None:
        """Return the entry type (key and value) of a map field; None if the field is not a map."""
        found = self.types.get(field.type_name)
        return found.message if found is not None and found.message.options.map_entry else None


def reasons(writer: Sequence[pb.FileDescriptorProto], reader: Sequence[pb.FileDescriptorProto]) -> list[str]:
    """Return the incompatibilities of a reader's schema with a writer's. Each argument has the schema's own
    file first, followed by its imports.
    """
    old = _SchemaTypes(writer)
    new = _SchemaTypes(reader)
    if old.file.package != new.file.package:
        return [f"the package is {new.file.package!r}, and was {old.file.package!r}"]
    changes = _BreakingChanges(old, new)
    found = changes.compare_messages(old.file.message_type, new.file.message_type, "")
    return list(dict.fromkeys((*found, *_renumbered_enums(old.file.enum_type, new.file.enum_type, ""))))


class _BreakingChanges:
    """Compares the message types of two schemas, and yields the changes that break readers."""

    def __init__(self, old: _SchemaTypes, new: _SchemaTypes) -> None:
        self._old = old
        self._new = new
        self._seen: set[tuple[str, str]] = set()
        """Pairs of imported types that have been compared already. Types may be recursive."""

    def compare_messages(self, old: Any, new: Any, path: str) -> Iterator[str]:
        present = {message.name: message for message in new}
        for message in old:
            name = f"{path}{message.name}"
            if message.options.map_entry:
                continue
            if message.name not in present:
                yield f"message {name} is missing"
            else:
                yield from self.compare_message(message, present[message.name], name)

    def compare_message(self, old: pb.DescriptorProto, new: pb.DescriptorProto, path: str) -> Iterator[str]:
        before, after = ({field.number: field for field in message.field} for message in (old, new))
        yield from _renumbered(old.field, new.field, f"field {path}")
        yield from _renumbered_enums(old.enum_type, new.enum_type, f"{path}.")
        yield from _newly_exclusive_fields(old, new, path)
        kept = {_oneof_name(old, field) for number, field in before.items() if number in after}
        names = {oneof.name for oneof in new.oneof_decl}
        for number, field in before.items():
            if number in after:
                yield from self.compare_field(field, after[number], f"{path}.{after[number].name}")
            elif field.label == Field.LABEL_REQUIRED:
                yield f"required field {path}.{field.name} is missing"
            elif (oneof := _oneof_name(old, field)) and (oneof in kept or oneof in names):
                yield f"field {path}.{field.name} is missing from oneof {oneof}"
        for number, field in after.items():
            if number not in before and field.label == Field.LABEL_REQUIRED:
                yield f"field {path}.{field.name} is new and required"
        yield from self.compare_messages(old.nested_type, new.nested_type, f"{path}.")

    def compare_field(self, old: Field, new: Field, path: str) -> Iterator[str]:
        entries = self._old.map_entry_type(old), self._new.map_entry_type(new)
        if entries[0] is not None and entries[1] is not None:
            for before, after in zip(entries[0].field, entries[1].field, strict=True):
                yield from self.compare_field(before, after, f"{path}.{after.name}")
            return
        scalars = _SCALARS.get(old.type), _SCALARS.get(new.type)
        kinds = [
            "a map" if entry is not None else scalar or "a message"
            for entry, scalar in zip(entries, scalars, strict=True)
        ]
        if kinds[0] != kinds[1]:
            yield f"field {path} is {kinds[1]}, and was {kinds[0]}"
        elif new.label == Field.LABEL_REQUIRED and old.label != new.label:
            yield f"field {path} is required, and was {_LABELS[old.label]}"
        elif scalars[0] is None:
            yield from self._compare_types(old.type_name, new.type_name, path)
        elif scalars[0] != "text or bytes" and old.label != new.label:
            yield f"field {path} is {_LABELS[new.label]}, and was {_LABELS[old.label]}"

    def _compare_types(self, old: str, new: str, path: str) -> Iterator[str]:
        if self._old.local_name(old) != self._new.local_name(new):
            yield f"field {path} is of type {new[1:]}, and was of type {old[1:]}"
            return
        before = self._old.types.get(old)
        after = self._new.types.get(new)
        if before is None or after is None or (before.is_own and after.is_own) or (old, new) in self._seen:
            return
        self._seen.add((old, new))
        yield from self.compare_message(before.message, after.message, self._new.local_name(new))


def _renumbered(old: Any, new: Any, path: str) -> Iterator[str]:
    """Yield a reason for each field or enum value whose name has another number."""
    before = {each.name: each.number for each in old}
    for each in new:
        if (number := before.get(each.name, each.number)) != each.number:
            yield f"{path}.{each.name} has number {each.number}, and had {number}; keep it, or use a new name"


def _renumbered_enums(old: Any, new: Any, path: str) -> Iterator[str]:
    before = {enum.name: enum.value for enum in old}
    for enum in new:
        yield from _renumbered(before.get(enum.name, ()), enum.value, f"enum value {path}{enum.name}")


def _oneof_name(message: pb.DescriptorProto, field: Field) -> str:
    """Return the name of the field's oneof; empty if it has none or is just a proto3 optional field."""
    if not field.HasField("oneof_index") or field.proto3_optional:
        return ""
    return message.oneof_decl[field.oneof_index].name


def _newly_exclusive_fields(old: pb.DescriptorProto, new: pb.DescriptorProto, path: str) -> Iterator[str]:
    """Yield a reason for fields that could be set together, and now exclude each other."""
    before = {field.number: _oneof_name(old, field) or field.number for field in old.field}
    groups: dict[str, dict[str | int, str]] = {}
    for field in new.field:
        if (oneof := _oneof_name(new, field)) and field.number in before:
            groups.setdefault(oneof, {}).setdefault(before[field.number], field.name)
    for oneof, origins in groups.items():
        if len(origins) > 1:
            yield f"fields {', '.join(origins.values())} of {path} exclude each other now, in oneof {oneof}"
