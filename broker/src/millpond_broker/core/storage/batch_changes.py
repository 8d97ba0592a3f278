"""Changes that a leader makes to a producer's batch if the topic's settings require them.

Other topics store batches as they were sent. The header alone tells whether a batch has records without a
key: it says which columns the body has, and whether the key column has nulls.

These changes are made before the append.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond.wire.errors import InvalidRecord
from millpond.wire.records.batch import BODY_SIZE, Batch, declared_body_bytes, seal, unpacked_body
from millpond.wire.records.compression import Codec, codec_named, compress
from millpond.wire.records.header import CODEC_MASK, HEADER_BYTES, LENGTH_END, Attributes
from millpond_broker.core.metadata.topic_config import TopicConfig

_KEYS: Final = Attributes.KEYS | Attributes.NULL_KEYS


class BatchSettings(NamedTuple):
    """The settings of a topic that concern the batches of producers."""

    needs_keys: bool = False
    """Whether the topic is compacted, so that every record needs a key."""
    codec: Codec | None = None
    """The codec for bodies, or None to keep the producer's."""
    has_append_time: bool = False
    """Whether records get the time at which they are appended."""

    @classmethod
    def of(cls, config: TopicConfig) -> BatchSettings:
        """Extract the batch settings from a topic's settings."""
        codec = None
        if config.compression != "producer":
            codec = codec_named(config.compression)
        settings = cls(
            needs_keys=config.cleanup_policy != "delete",
            codec=codec,
            has_append_time=config.timestamp_type == "append",
        )
        if settings == AS_SENT:
            return AS_SENT
        return settings


AS_SENT: Final = BatchSettings()
"""The settings that leave batches unchanged. There is only one such object, so callers can use `is`."""


def lacks_key(topic: str) -> InvalidRecord:
    """Return the error for a record without a key in a compacted topic."""
    reason = f"topic {topic!r} is compacted, so every record needs a key, and this one has none"
    return InvalidRecord(reason=reason, keyless_in=topic)


def changed(batch: Batch, settings: BatchSettings, *, topic: str, now_ms: int, batch_bytes_max: int) -> Batch:
    """Return the batch with the topic's codec and timestamp type applied. Raises InvalidRecord if one of its
    records lacks a key that it needs, and CorruptBatch for a body that cannot be unpacked.
    """
    if settings.needs_keys and batch.header.attributes & _KEYS != Attributes.KEYS:
        raise lacks_key(topic)
    codec = settings.codec
    if codec is not None and codec != batch.header.codec:
        batch = _recompress(batch, codec, batch_bytes_max)
    if settings.has_append_time:
        header = batch.header
        attributes = header.attributes | Attributes.LOG_APPEND_TIME
        timed = header._replace(attributes=attributes, base_timestamp=now_ms, max_timestamp=now_ms)
        batch = seal(timed, memoryview(batch.data)[HEADER_BYTES:])
    return batch


def _recompress(batch: Batch, codec: Codec, batch_bytes_max: int) -> Batch:
    """Recompress a batch with `codec`, or store it uncompressed if compression saves nothing.

    A batch that would exceed `batch_bytes_max` by being decompressed stays as it is.
    """
    if codec is Codec.NONE and declared_body_bytes(batch) + HEADER_BYTES + BODY_SIZE.size > batch_bytes_max:
        return batch
    body = unpacked_body(batch)
    block = compress(codec, body)
    if len(block) >= len(body):
        codec = Codec.NONE
        block = body
    if codec == batch.header.codec:
        return batch
    header = batch.header._replace(
        batch_length=HEADER_BYTES - LENGTH_END + BODY_SIZE.size + len(block),
        attributes=batch.header.attributes & ~CODEC_MASK | codec,
    )
    return seal(header, BODY_SIZE.pack(len(body)) + block)
