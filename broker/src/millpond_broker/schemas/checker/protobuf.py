"""Protobuf: compiles schemas with protoc, compares them, and checks values.

A schema is stored as its text, and as the descriptor that protoc makes of that text.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from importlib.resources import files as resources
from pathlib import Path
from typing import Final

from google.protobuf import descriptor_pb2 as pb
from google.protobuf.message import DecodeError
from grpc_tools import protoc

from millpond.wire.errors import InvalidSchema
from millpond.wire.schemas.framing import position_in
from millpond.wire.schemas.protobuf import MessageClasses, own_file_name
from millpond_broker.schemas.checker.messages import ResolvedSchema, Stored
from millpond_broker.schemas.checker.proto_changes import reasons
from millpond_broker.schemas.checker.proto_text import format_proto_file
from millpond_broker.schemas.checker.values import Checker

_ENCODED: Final = re.compile(r"[A-Za-z0-9+/\s]+={0,2}")
"""Matches a schema that is a descriptor in base64, and not the text of a .proto file."""
_NO_ERROR: Final = re.compile(r"warning:|^WARNING: All log messages|^[IW]\d{4} ")
"""Lines that are not errors, though protoc writes them to standard error too."""
_PATH: Final = re.compile(r"(?!/)(?:(?!\.{1,2}/)[^/\\\x00]+/)*[^/\\\x00]+")
"""Matches a relative path without `.` or `..` as a directory. Only such paths can be imported."""


def read(schema: ResolvedSchema, *, normalize: bool, strict: bool) -> Stored:
    """Compile a Protobuf schema, and return the form in which it is stored. The text may also be a serialized
    FileDescriptorProto in base64, which is what Confluent's client for Python sends. Raises InvalidSchema.
    """
    del strict  # protoc tolerates no faults
    if not _ENCODED.fullmatch(schema.text.strip()):
        descriptor = _encode_descriptor(compile_proto(schema.text, schema))
        return Stored(
            format_proto_file(_decode_descriptor(descriptor)) if normalize else schema.text, descriptor
        )
    descriptor = _encode_descriptor(_decode_descriptor(schema.text))
    # This raises if the descriptor is not valid.
    checker(schema._replace(descriptor=descriptor))
    text = format_proto_file(_decode_descriptor(descriptor))
    try:
        is_same = _encode_descriptor(compile_proto(text, schema)) == descriptor
    except InvalidSchema:  # the descriptor has something that `format_proto_file` omits, such as a group
        is_same = False
    return Stored(text if is_same else schema.text, descriptor)


def compare(reader: ResolvedSchema, writer: ResolvedSchema) -> Sequence[str]:
    """Return the incompatibilities of a reader's schema with a writer's; empty if there are none."""
    return reasons(_descriptors_with_imports(writer), _descriptors_with_imports(reader))


def checker(schema: ResolvedSchema) -> Checker:
    """Return a function that checks values against the schema. Raises InvalidSchema."""
    used = [(name, _decode_descriptor(descriptor)) for name, _, descriptor in schema.used]
    classes = MessageClasses(_decode_descriptor(schema.descriptor), used)

    def check(value: bytes, start: int) -> str:
        try:
            position, start = position_in(value, start)
            is_whole = classes.at(position).FromString(value[start:]).IsInitialized()
        except (DecodeError, ValueError) as error:
            return f"it does not match its schema: {error}"
        return "" if is_whole else "it lacks a required field"

    return check


def _descriptors_with_imports(schema: ResolvedSchema) -> list[pb.FileDescriptorProto]:
    return [
        _decode_descriptor(schema.descriptor),
        *(_decode_descriptor(descriptor) for _, _, descriptor in schema.used),
    ]


def compile_proto(text: str, schema: ResolvedSchema) -> pb.FileDescriptorProto:
    """Compile a text with protoc. `schema` supplies its imports. Raises InvalidSchema."""
    names = [name for name, _, _ in schema.used]
    own = own_file_name(names)
    if wrong := [name for name in names if not _PATH.fullmatch(name)]:
        raise InvalidSchema(reason=f"{wrong[0]!r} cannot be imported")
    with tempfile.TemporaryDirectory(prefix="millpond-schema-") as directory:
        place = Path(directory)
        used = pb.FileDescriptorSet()
        for name, _, descriptor in schema.used:
            used.file.append(_decode_descriptor(descriptor))
            used.file[-1].name = name
        (place / "used").write_bytes(used.SerializeToString())
        (place / "own").mkdir()
        (place / "own" / own).write_text(text, encoding="utf-8")
        command = [
            "protoc",
            f"--descriptor_set_in={place / 'used'}",
            f"-I{place / 'own'}",
            f"-I{resources('grpc_tools') / '_proto'}",
            f"--descriptor_set_out={place / 'made'}",
            own,
        ]
        with _capture_stderr(place / "complaints"):
            code = protoc.main(command)
        if code:
            told = (place / "complaints").read_text(encoding="utf-8", errors="replace")
            raise InvalidSchema(reason=_summarize_errors(told, str(place), own))
        return pb.FileDescriptorSet.FromString((place / "made").read_bytes()).file[0]


@contextmanager
def _capture_stderr(path: Path) -> Iterator[None]:
    """Redirect file descriptor 2 to a file, because protoc is native code and bypasses `sys.stderr`."""
    sys.stderr.flush()
    before = os.dup(2)
    file = os.open(path, os.O_CREAT | os.O_WRONLY, 0o600)
    try:
        os.dup2(file, 2)
        yield
    finally:
        os.dup2(before, 2)
        os.close(before)
        os.close(file)


def _summarize_errors(told: str, place: str, own: str) -> str:
    lines = [line.replace(f"{place}/own/", "").removeprefix(f"{own}:") for line in told.splitlines()]
    errors = [line for line in lines if line and not _NO_ERROR.search(line)]
    return "; ".join(errors[:5]) or "protoc refuses it"


def _decode_descriptor(encoded: str) -> pb.FileDescriptorProto:
    try:
        found = pb.FileDescriptorProto.FromString(b64decode(encoded, validate=False))
    except (DecodeError, ValueError) as error:
        raise InvalidSchema(
            reason=f"it is neither a .proto file nor a serialized descriptor: {error}"
        ) from None
    return found


def _encode_descriptor(file: pb.FileDescriptorProto) -> str:
    """Return the descriptor in base64, without the parts that do not affect the schema."""
    file.ClearField("name")
    file.ClearField("source_code_info")
    _strip_json_names(file.extension)
    for message in file.message_type:
        _strip_message(message)
    return b64encode(file.SerializeToString(deterministic=True)).decode()


def _strip_message(message: pb.DescriptorProto) -> None:
    _strip_json_names(message.field)
    _strip_json_names(message.extension)
    for nested in message.nested_type:
        _strip_message(nested)


def _strip_json_names(fields: Iterable[pb.FieldDescriptorProto]) -> None:
    """Remove JSON names that equal the default. Some compilers add them."""
    for field in fields:
        if field.json_name == json_name(field.name):
            field.ClearField("json_name")


def json_name(name: str) -> str:
    """Return the default JSON name of a field."""
    return re.sub(r"_+(.?)", lambda found: found[1].upper(), name)
