"""Encodes commands for the log, and images for snapshots.

A command has the name and the fields of its protobuf message (see `mapper`).

Decoding a command never raises. What this version cannot read becomes an `Undecodable` command. Its reason
depends only on the bytes, so all voters refuse it alike. An unknown field also makes a command undecodable: a
broker that ignored the field would apply another command than a newer broker does.
"""

from __future__ import annotations

import json
from typing import Final, get_args

from google.protobuf.message import DecodeError

from millpond.wire.errors import InvalidConfig
from millpond_broker.core.metadata.apply import MetadataImage, from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import Command, Envelope, Undecodable
from millpond_broker.metadata.mapper import Mapper, Oneof
from millpond_broker.v1 import commands_pb2 as pb

FORMAT: Final = 1
"""The format of the envelope."""
COMMAND_BYTES_MAX: Final = 1 << 20
"""The limit for one entry of the log, which is sent between voters in one piece."""


class CommandTooLarge(ValueError):
    """The encoded command exceeds COMMAND_BYTES_MAX."""


_FIELD_OF_MESSAGE: Final = {
    field.message_type.name: field.name for field in pb.Envelope.DESCRIPTOR.fields if field.message_type
}
FIELDS: Final = {kind: _FIELD_OF_MESSAGE[kind.__name__] for kind in get_args(Command)}
"""The envelope's field for each command."""
_COMMANDS: Final = Oneof(pb.Envelope, FIELDS, Mapper())


def encode(envelope: Envelope) -> bytes:
    """Encode a proposal. Raises ValueError if a number does not fit its field, and CommandTooLarge."""
    command = envelope.command
    assert not isinstance(command, Undecodable), "only decoding creates these"
    message = pb.Envelope(
        format=FORMAT,
        proposer=envelope.proposer,
        sequence=envelope.sequence,
        controller_epoch=envelope.controller_epoch,
        role_since=envelope.role_since,
        **_COMMANDS.encode(command),
    )
    data = message.SerializeToString(deterministic=True)
    if len(data) > COMMAND_BYTES_MAX:
        raise CommandTooLarge(f"{type(command).__name__} has {len(data)} bytes, limit is {COMMAND_BYTES_MAX}")
    return data


def decode(data: bytes) -> Envelope:
    """Decode a proposal of any version."""
    message = pb.Envelope()
    try:
        message.ParseFromString(data)
    except DecodeError:
        return _undecodable("these bytes are not a command")
    if message.format != FORMAT:
        return _undecodable(f"a command of format {message.format}; this version has {FORMAT}")
    size_with_unknown_fields = message.ByteSize()
    message.DiscardUnknownFields()
    if message.ByteSize() != size_with_unknown_fields:
        return _undecodable("a command, or a field of one, that this version does not know")
    field = message.WhichOneof("command")
    if field is None:
        return _undecodable("an envelope without a command")
    return Envelope(
        proposer=message.proposer,
        sequence=message.sequence,
        controller_epoch=message.controller_epoch,
        command=_COMMANDS.decode(message, field),
        role_since=message.role_since if message.HasField("role_since") else None,
    )


def _undecodable(reason: str) -> Envelope:
    return Envelope(proposer=b"", sequence=0, controller_epoch=0, command=Undecodable(reason))


def encode_snapshot(image: MetadataImage) -> bytes:
    """Encode a whole image."""
    return json.dumps(to_snapshot(image), sort_keys=True, separators=(",", ":")).encode()


def decode_snapshot(data: bytes) -> MetadataImage:
    """Decode an image. Raises ValueError for an unsupported format or invalid bytes. The caller must verify
    the checksum first.
    """
    try:
        return from_snapshot(json.loads(data))
    except (KeyError, TypeError, AttributeError, ValueError, InvalidConfig) as error:
        raise ValueError(f"not a metadata snapshot that this version can read: {error!r}") from None
