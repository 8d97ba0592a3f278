"""The request of version 1 of OffsetCommit, the only one that old releases of librdkafka send."""

from dataclasses import dataclass, field
from typing import ClassVar

from kio.static.constants import EntityType
from kio.static.primitive import i32, i64

from millpond_gateway.kafka.protocol.old_versions import Message


@dataclass(frozen=True, kw_only=True)
class OffsetCommitRequestPartition(Message):
    """One partition's offset. `commit_timestamp` is ignored: the cluster decides how long offsets are
    kept.
    """

    partition_index: i32 = field(metadata={"kafka_type": "int32"})
    committed_offset: i64 = field(metadata={"kafka_type": "int64"})
    commit_timestamp: i64 = field(metadata={"kafka_type": "int64"})
    committed_metadata: str | None = field(metadata={"kafka_type": "string"})


@dataclass(frozen=True, kw_only=True)
class OffsetCommitRequestTopic(Message):
    """One topic of an OffsetCommit request."""

    name: str = field(metadata={"kafka_type": "string"})
    partitions: tuple[OffsetCommitRequestPartition, ...]


@dataclass(frozen=True, kw_only=True)
class OffsetCommitRequest(Message):
    """An OffsetCommit request in version 1."""

    __type__: ClassVar[EntityType] = EntityType.request
    group_id: str = field(metadata={"kafka_type": "string"})
    generation_id_or_member_epoch: i32 = field(metadata={"kafka_type": "int32"})
    member_id: str = field(metadata={"kafka_type": "string"})
    topics: tuple[OffsetCommitRequestTopic, ...]
