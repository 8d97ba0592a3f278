"""Version 0 of ListOffsets, the only one with which old releases of librdkafka ask where a log begins or
ends.
"""

from dataclasses import dataclass, field
from typing import ClassVar

from kio.schema.errors import ErrorCode
from kio.schema.response_header.v0.header import ResponseHeader
from kio.static.constants import EntityType
from kio.static.primitive import i32, i64

from millpond_gateway.kafka.protocol.old_versions import Message


@dataclass(frozen=True, kw_only=True)
class ListOffsetsPartition(Message):
    """One partition of a ListOffsets request. The response has one offset, whatever `max_num_offsets` is."""

    partition_index: i32 = field(metadata={"kafka_type": "int32"})
    timestamp: i64 = field(metadata={"kafka_type": "int64"})
    max_num_offsets: i32 = field(metadata={"kafka_type": "int32"})


@dataclass(frozen=True, kw_only=True)
class ListOffsetsTopic(Message):
    """One topic of a ListOffsets request."""

    name: str = field(metadata={"kafka_type": "string"})
    partitions: tuple[ListOffsetsPartition, ...]


@dataclass(frozen=True, kw_only=True)
class ListOffsetsRequest(Message):
    """A ListOffsets request in version 0."""

    __type__: ClassVar[EntityType] = EntityType.request
    replica_id: i32 = field(metadata={"kafka_type": "int32"})
    topics: tuple[ListOffsetsTopic, ...]


@dataclass(frozen=True, kw_only=True)
class ListOffsetsPartitionResponse(Message):
    """One partition of a ListOffsets response. With an error it has no offset."""

    partition_index: i32 = field(metadata={"kafka_type": "int32"})
    error_code: ErrorCode = field(metadata={"kafka_type": "error_code"})
    old_style_offsets: tuple[i64, ...] = field(metadata={"kafka_type": "int64"}, default=())


@dataclass(frozen=True, kw_only=True)
class ListOffsetsTopicResponse(Message):
    """One topic of a ListOffsets response."""

    name: str = field(metadata={"kafka_type": "string"})
    partitions: tuple[ListOffsetsPartitionResponse, ...]


@dataclass(frozen=True, kw_only=True)
class ListOffsetsResponse(Message):
    """A ListOffsets response in version 0."""

    __type__: ClassVar[EntityType] = EntityType.response
    __header_schema__: ClassVar[type[ResponseHeader]] = ResponseHeader
    topics: tuple[ListOffsetsTopicResponse, ...]
