"""Packs the pushes, acknowledgements or credits of many partitions as fixed-size rows of one message.

A row has the topic id, the partition number, and the fields of its value in their order, little-endian. A
push's row ends with the size of its batches, which follow each other in the message's body. A protobuf
message for each partition would take ten times the CPU time. `replication_codec` wraps the rows.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any, Final

from millpond_broker.core.replication.messages import new_acknowledgement, new_push
from millpond_broker.peers.replication_messages import Acknowledgements, Credits, Pushes
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason

_PUSH: Final = struct.Struct("<16sI I8Q I")
_ACKNOWLEDGEMENT: Final = struct.Struct("<16sI I4Q?Q")
_CREDIT: Final = struct.Struct("<16sI Q")


def pack_pushes(message: Pushes) -> tuple[bytes, bytes]:
    """Return the rows and the body."""
    rows = []
    batches = []
    for topic_id, partition, push, data in message.rows:
        rows.append(_PUSH.pack(topic_id, partition, *push, len(data)))
        batches.append(data)
    return b"".join(rows), b"".join(batches)


def unpack_pushes(rows: bytes, body: bytes) -> Pushes:
    """Raises LinkRefused."""
    pushes = []
    end = 0
    for row in _split(_PUSH, rows):
        start = end
        end += row[-1]
        pushes.append((row[0], row[1], new_push(row[2:-1]), body[start:end]))
    if end != len(body):
        raise LinkRefused(Reason.MALFORMED, f"pushes of {end} bytes in a body of {len(body)}")
    return Pushes(pushes)


def pack_acknowledgements(message: Acknowledgements) -> bytes:
    """Return the rows."""
    pack = _ACKNOWLEDGEMENT.pack
    return b"".join([pack(topic_id, partition, *fields) for topic_id, partition, fields in message.rows])


def unpack_acknowledgements(rows: bytes) -> Acknowledgements:
    """Raises LinkRefused."""
    unpacked = _split(_ACKNOWLEDGEMENT, rows)
    return Acknowledgements([(row[0], row[1], new_acknowledgement(row[2:])) for row in unpacked])


def pack_credits(message: Credits) -> bytes:
    """Return the rows."""
    return b"".join([_CREDIT.pack(*row) for row in message.rows])


def unpack_credits(rows: bytes) -> Credits:
    """Raises LinkRefused."""
    return Credits(list(_split(_CREDIT, rows)))


def _split(layout: struct.Struct, rows: bytes) -> Iterator[tuple[Any, ...]]:
    if len(rows) % layout.size:
        raise LinkRefused(Reason.MALFORMED, f"{len(rows)} bytes for rows of {layout.size}")
    return layout.iter_unpack(rows)
