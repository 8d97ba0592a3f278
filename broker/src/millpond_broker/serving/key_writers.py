"""Keeps a Kafka client and the SDK from putting one key into two partitions (rule 84).

`serving.produce` and `rpc.schedules` ask here before they store keyed records.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from millpond.wire.errors import BrokerNotReady, InvalidRecord, MillpondError
from millpond.wire.partitioner import KEY_HASHES, has_strays
from millpond.wire.positions import positions_text
from millpond_broker.core.metadata.commands import RecordKeyWriter
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.metadata.key_writers import KAFKA, SDK, is_admitted, may_join, partition_counts
from millpond_broker.metadata.proposer import ATTEMPT_SECONDS_MAX, Proposing
from millpond_broker.schemas.record_checks import POSITIONS_CHARACTERS_MAX

_REASONS: Final = {
    SDK: "Kafka clients place the keys of topic {name!r} differently from its key_hash ({key_hash})."
    " Set key_hash to theirs: crc32 for confluent-kafka and librdkafka, or murmur2 for Java",
    KAFKA: "the SDK places the keys of topic {name!r} by its key_hash ({key_hash}), and this client does not."
    " Match the client's partitioner and key_hash: crc32 for librdkafka's default, or murmur2 for Java's."
    " Another key_hash moves the SDK's keys once, so let consumers catch up first",
}


class KeyWriters:
    """Admits the first kind of writer to each topic, and rejects the keys of the other."""

    def __init__(self, metadata: Proposing) -> None:
        self._metadata = metadata

    def is_check_needed(self, topic_id: bytes, writer: str) -> bool:
        """Whether keys of this kind of writer have to pass `check`."""
        return self._topic_to_check(topic_id, writer) is not None

    async def check(
        self, topic_id: bytes, writer: str, keys: Sequence[bytes | None], partition: int = 0
    ) -> None:
        """Record the kind of writer if it is the first. `partition` is the one that a Kafka client chose.

        Raises InvalidRecord, which names the records with keys, and BrokerNotReady.
        """
        topic = self._topic_to_check(topic_id, writer)
        keyed = [position for position, key in enumerate(keys) if key is not None]
        if topic is None or not keyed or (writer == KAFKA and not self._are_strays(keys, topic, partition)):
            return
        key_hash = topic.config.key_hash
        if not may_join(topic):
            reason = _REASONS[writer].format(name=topic.name, key_hash=key_hash)
            raise InvalidRecord(
                reason=f"{reason}. If the order of a key's records does not matter, set split_keys=allow",
                positions=positions_text(keyed, POSITIONS_CHARACTERS_MAX),
            )
        try:
            await self._metadata.propose(RecordKeyWriter(topic_id, key_hash, writer), ATTEMPT_SECONDS_MAX)
        except MillpondError as error:
            raise BrokerNotReady(
                reason=f"the first keys of topic {topic.name!r} have to wait: {error}"
            ) from None
        await self.check(topic_id, writer, keys, partition)  # the other kind may have been quicker

    def _topic_to_check(self, topic_id: bytes, writer: str) -> TopicImage | None:
        image = self._metadata.image
        topic = image.topics.get(topic_id)
        if topic is None or is_admitted(topic, writer):
            return None
        return None if topic.config.restoring or image.role.is_read_only else topic

    def _are_strays(self, keys: Sequence[bytes | None], topic: TopicImage, partition: int) -> bool:
        """Repeat the gateway's test, since the gateway or its client may not know of a change yet."""
        counts = partition_counts(self._metadata.image, topic)
        return has_strays(keys, KEY_HASHES[topic.config.key_hash], partition, counts)
