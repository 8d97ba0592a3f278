"""Packs the pushes, acknowledgements or credits of many partitions as fixed-size rows of one message.

The message is one byte for its kind, and the rows. No protobuf message begins with such a byte, because there
is no field number 0. A row has the topic id, the partition number, and the fields of its value in their
order, little-endian. A push's row ends with the size of its batches, which follow each other in the body.

`replication_codec` is the caller. Protobuf takes several times the CPU time for these frequent messages.
"""

from __future__ import annotations

import struct
from typing import Final

from millpond_broker.core.replication.messages import Acknowledgement, Push
from millpond_broker.peers.replication_messages import Acknowledgements, Credits, Pushes, Rows
from millpond_broker.rpc.peers.frames import PeerEnvelope
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason

_PUSHES: Final = b"\x01"
_ACKNOWLEDGEMENTS: Final = b"\x02"
_CREDITS: Final = b"\x03"
LAYOUTS: Final = {
    _PUSHES: struct.Struct("<16sI I8Q I"),
    _ACKNOWLEDGEMENTS: struct.Struct("<16sI I4Q?Q"),
    _CREDITS: struct.Struct("<16sI Q"),
}
"""The layout of a row, by the first byte of its message."""


def pack_rows(message: Rows) -> PeerEnvelope:
    """Encode a message. Raises struct.error if a number does not fit its field."""
    batches = []
    if isinstance(message, Pushes):
        parts, pack = [_PUSHES], LAYOUTS[_PUSHES].pack
        for topic_id, partition, push, data in message.rows:
            parts.append(pack(topic_id, partition, *push, len(data)))
            batches.append(data)
    elif isinstance(message, Acknowledgements):
        parts, pack = [_ACKNOWLEDGEMENTS], LAYOUTS[_ACKNOWLEDGEMENTS].pack
        for topic_id, partition, acknowledgement in message.rows:
            parts.append(pack(topic_id, partition, *acknowledgement))
    else:
        parts = [_CREDITS, *[LAYOUTS[_CREDITS].pack(*row) for row in message.rows]]
    return b"".join(parts), b"".join(batches)


def unpack_rows(head: bytes, body: bytes) -> Rows:
    """Decode a message whose first byte is in LAYOUTS. Raises LinkRefused."""
    kind = head[:1]
    try:
        rows = LAYOUTS[kind].iter_unpack(head[1:])
    except struct.error:
        raise LinkRefused(Reason.MALFORMED, "a message that ends within a row") from None
    message: Rows
    end = 0
    if kind == _PUSHES:
        pushes = []
        for row in rows:
            start = end
            end += row[-1]
            pushes.append((row[0], row[1], Push._make(row[2:-1]), body[start:end]))
        message = Pushes(pushes)
    elif kind == _ACKNOWLEDGEMENTS:
        message = Acknowledgements([(row[0], row[1], Acknowledgement._make(row[2:])) for row in rows])
    else:
        message = Credits(list(rows))
    if end != len(body):
        raise LinkRefused(Reason.MALFORMED, f"batches of {end} bytes in a body of {len(body)}")
    return message
