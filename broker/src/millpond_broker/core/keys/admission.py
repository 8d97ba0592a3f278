"""Decides which batches a partition with a key index refuses, whoever writes to it (rule K6).

`replication.partition` checks the batches of producers, and `keys.leader` the reads and writes of keys.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from millpond.wire.errors import InvalidRecord, TooManyKeys
from millpond.wire.jobs import MARK, owned_job_error
from millpond.wire.partitioner import KEY_HASHES
from millpond.wire.positions import positions_text
from millpond.wire.records.batch import Batch
from millpond.wire.records.record import TopicPartition
from millpond.wire.records.slices import Slices
from millpond_broker.core.keys.index import KeyIndex, digest_of
from millpond_broker.core.metadata.topic_config import TopicConfig

BATCH_RECORDS_MAX: Final = 1 << 15
"""The most records in one batch, since the event loop indexes a whole batch without a pause."""
_POSITIONS_CHARACTERS_MAX: Final = 500


class KeyRules(NamedTuple):
    """The settings of a topic that concern its key indexes."""

    key_hash: str
    partitions: int
    keys_max: int

    @classmethod
    def of(cls, config: TopicConfig, partitions: int) -> KeyRules | None:
        """Return the rules of a topic, or None if it has no index now."""
        has_index = config.key_index == "true" and not config.restoring
        return cls(config.key_hash, partitions, config.keys_max) if has_index else None

    def check_placed(
        self, keys: Sequence[bytes], name: TopicPartition, is_exempt: Callable[[int], bool] = lambda _: False
    ) -> None:
        """Raise InvalidRecord if a key belongs to another partition, where readers would look for it.

        `is_exempt` gets the position of each such key in `keys`, and may allow it.
        """
        place = KEY_HASHES[self.key_hash]
        partitions = self.partitions
        if partitions == 1:
            return
        strays = [at for at, key in enumerate(keys) if place(key, partitions) != name.partition]
        if strays := [at for at in strays if not is_exempt(at)]:
            raise InvalidRecord(
                reason=f"topic {name.topic!r} has a key index, and by its key_hash {self.key_hash} this key"
                f" belongs to partition {place(keys[strays[0]], partitions)}, not {name.partition}",
                positions=positions_text(strays, _POSITIONS_CHARACTERS_MAX),
            )

    def too_many(self, name: TopicPartition) -> TooManyKeys:
        """Return the error for a new key that would exceed `keys_max`."""
        return TooManyKeys(topic=name.topic, partition=name.partition, limit=self.keys_max)

    def check(self, batch: Batch, index: KeyIndex, name: TopicPartition) -> None:
        """Check a producer's batch. Raises InvalidRecord, Forbidden, TooManyKeys and CorruptBatch."""
        if (count := batch.header.record_count) > BATCH_RECORDS_MAX:
            limit = f"a topic with a key index takes up to {BATCH_RECORDS_MAX}"
            raise InvalidRecord(reason=f"{count} records in a batch; {limit}")
        records = Slices(batch)
        keys = [key or b"" for key in records.keys()]  # noqa: SIM118 - not a dictionary
        if records.header(MARK.encode()):
            raise InvalidRecord(reason=f"only brokers write the header {MARK} in a topic with a key index")
        if index.jobs.count and any(
            index.jobs.is_protected(index.entries.get(digest_of(key))[0]) for key in keys
        ):
            raise owned_job_error()
        # A key that was written to the wrong partition before the topic had an index can still be deleted.
        self.check_placed(
            keys, name, lambda at: at in records.valueless and index.entries.get(digest_of(keys[at]))[0] > 0
        )
        # The new keys are counted only if the batch could exceed the limit.
        if (room := self.keys_max - index.weight) < count:
            digests = {digest_of(key) for at, key in enumerate(keys) if at not in records.valueless}
            if sum(not index.entries.get(digest)[0] for digest in digests) > max(0, room):
                raise self.too_many(name)
