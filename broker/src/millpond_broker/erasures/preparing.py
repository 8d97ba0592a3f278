"""What a partition's leader does before an erasure begins (rule E1), and for a dry run."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from millpond.wire.erasures import Covered, Erasing, digests_of, keys_by_digest
from millpond.wire.errors import InvalidRequest, UnknownTopic
from millpond.wire.jobs import is_state_of_app
from millpond.wire.partitioner import KEY_HASHES
from millpond.wire.records.batch import encode_batch
from millpond.wire.selections import Selection
from millpond_broker.core.cluster.internal_topics import check_not_internal
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.queues.administration import State
from millpond_broker.core.queues.deferred.page import REASON_CHARACTERS_MAX, REASONS_MAX
from millpond_broker.core.queues.settings import is_dead_letter_topic, queue_topic
from millpond_broker.core.replication.leader import Acks
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.queues.service import Queue, WorkQueues
from millpond_broker.replication.partition import Partition, WaitingCaller
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.storage.cleaning import CleanedSegment
from millpond_broker.system import Clock

POLL_SECONDS: Final = 0.05
"""The pause between two checks for open transactions, and for dead letters that are being written."""
TRANSACTION_SECONDS: Final = 5.0
"""How long a partition with queues waits for its open transactions."""
REASONS_COUNTED_MAX: Final = 10_000
"""How many distinct reasons of dead letters are counted."""
_UNSETTLED: Final = (State.READY, State.LEASED, State.WAITING)


class Prepared(NamedTuple):
    """The fields of `PreparedErasure`."""

    end: int
    reasons: list[str]
    is_held_up: bool = False


def groups_of(image: MetadataImage, topic: TopicImage) -> dict[str, bool]:
    """Return the groups that have a queue in a topic, each with whether the topic holds its dead letters."""
    names = topic.name, topic.name.rpartition(".")[0], topic.name.rsplit(".", 2)[0]
    relatives = [image.topics[image.topic_ids[name]] for name in names if name in image.topic_ids]
    groups = {}
    for group in (group for relative in relatives for group in relative.queues):
        owner = queue_topic(image, topic.topic_id, group)
        if owner is not None and group in owner.queues:
            groups[group] = owner is not topic and is_dead_letter_topic(image, topic.topic_id)
    return groups


def erasable_topic(image: MetadataImage, topic_id: bytes) -> TopicImage:
    """Return a topic from which keys can be erased. Raises UnknownTopic, InvalidRequest."""
    check_not_internal(topic_id)
    topic = image.topics.get(topic_id)
    if topic is None:
        raise UnknownTopic(topic=topic_id.hex())
    if topic.config.restoring and not image.role.is_standby:
        raise InvalidRequest(reason=f"topic {topic.name!r} is being restored; erase its keys afterwards")
    return topic


async def _commit_all(partition: Partition) -> None:
    log, leader = partition.leading()
    committed = WaitingCaller(asyncio.get_running_loop().create_future())
    if not leader.wait(log.log_end, Acks.ALL, committed):
        await committed.done


class Preparing:
    """Serves the calls for the partitions that this broker leads. Callers set the deadlines."""

    def __init__(
        self, metadata: Proposing, partitions: ReplicaManager, queues: WorkQueues, clock: Clock
    ) -> None:
        self._metadata = metadata
        self._partitions = partitions
        self._queues = queues
        self._clock = clock

    async def count(self, topic_id: bytes, number: int, keys: Collection[bytes]) -> Counter[bytes]:
        """Return how many records of a partition have each of these keys."""
        erasable_topic(self._metadata.image, topic_id)
        partition = self._partitions.find(topic_id, number)
        log, leader = partition.leading()
        covered = Covered(1, topic_id, digests_of(keys, topic_id), log.log_end, leader.config.leader_epoch)
        found: list[CleanedSegment] = []
        await self._partitions.cleaner.erase(partition, Erasing((covered,)), found.append, is_dry=True)
        by_digest = keys_by_digest(keys, topic_id)
        counts = Counter[bytes]()
        for segment in found:
            counts.update({by_digest[digest]: records for (_, digest), records in segment.erased if digest})
        return counts

    async def prepare(self, topic_id: bytes, number: int, keys: Collection[bytes]) -> Prepared:
        """Make sure that no queue or table needs the records of these keys, up to the returned offset."""
        topic = erasable_topic(self._metadata.image, topic_id)
        partition = self._partitions.find(topic_id, number)
        await partition.confirm_leadership()
        await _commit_all(partition)  # with acks=leader, acknowledged records lie above the high watermark
        end = partition.offsets(None)[0].high_watermark
        if topic.config.cleanup_policy != "delete":
            return Prepared(await self._delete_keys(topic, partition, keys), [])
        reasons = Counter[str]()
        groups = groups_of(self._metadata.image, topic)
        with suppress(TimeoutError):
            async with asyncio.timeout(TRANSACTION_SECONDS):
                while groups and partition.stable_end < end:  # noqa: ASYNC110 - nothing announces it
                    await asyncio.sleep(POLL_SECONDS)
        is_held_up = bool(groups) and partition.stable_end < end
        for group, has_letters in groups.items():
            queue = Queue(group, topic_id, number)
            dead = Selection([State.DEAD], 0, end, keys, dead_letters_of=group if has_letters else "")
            if has_letters:
                await self._purge(queue, dead)
                await self._count_reasons(queue, Selection([State.DEAD], dead_letters_of=group), reasons)
            await self._purge(queue, dead._replace(states=_UNSETTLED))
            # A message that is dead already gets its dead letter, which must be there before the dead letters
            # are erased.
            while not has_letters and await self._has_any(queue, dead):  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(POLL_SECONDS)
        return Prepared(end, [reason for reason, _ in reasons.most_common(REASONS_MAX)], is_held_up)

    async def forget_reasons(self, topic_id: bytes, number: int, kept: Collection[str]) -> None:
        """Remove the failure reasons that are not `kept` from the statistics of a partition's queues."""
        image = self._metadata.image
        for group in groups_of(image, erasable_topic(image, topic_id)):
            await self._queues.forget_reasons(Queue(group, topic_id, number), kept)

    async def _delete_keys(self, topic: TopicImage, partition: Partition, keys: Collection[bytes]) -> int:
        """Write tombstones for the keys that belong to a partition, and return the offset of the first."""
        if is_state_of_app(topic.name):
            raise InvalidRequest(reason=f"only their owners delete the jobs in {topic.name!r}")
        place = KEY_HASHES[topic.config.key_hash]
        own = [key for key in keys if place(key, len(topic.partitions)) == partition.name.partition]
        if not own:
            return partition.bounds().high_watermark
        batch = encode_batch([None] * len(own), self._clock.now_ms(), keys=own)
        committed = WaitingCaller(asyncio.get_running_loop().create_future())
        appended = partition.produce(bytes(batch.data), Acks.ALL, committed)
        if not appended.settled:
            await committed.done
        return appended.base_offset

    async def _purge(self, queue: Queue, selection: Selection) -> None:
        if await self._has_any(queue, selection):  # a purge would store a state for a group that has none
            await self._queues.change_selected(queue, selection, "purge")

    async def _has_any(self, queue: Queue, selection: Selection) -> bool:
        async with aclosing(self._queues.select(queue, selection._replace(limit=1))) as found:
            return await anext(found, None) is not None

    async def _count_reasons(self, queue: Queue, letters: Selection, counts: Counter[str]) -> None:
        async with aclosing(self._queues.select(queue, letters)) as found:
            async for letter in found:
                reason = letter.listed.reason[:REASON_CHARACTERS_MAX]
                if reason in counts or len(counts) < REASONS_COUNTED_MAX:
                    counts[reason] += 1
