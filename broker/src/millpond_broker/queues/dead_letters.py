"""Dead letters: messages that no worker could handle go to `<topic>.dlq`, each exactly once (rule Q9).

The topic is created on first use, and may be led by another broker. A dead letter has the key, value and
headers of the message, plus headers with its origin and the reason for the failure. A `DeadLetterWriter`
produces the dead letters of one queue in one partition.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from millpond.wire.batch import decode_batch
from millpond.wire.companions import DEAD_LETTERS, companion_id
from millpond.wire.errors import InvalidRequest, MillpondError, OutOfOrderSequence, TopicExists, UnknownTopic
from millpond.wire.record import NO_HEADERS, Record
from millpond_broker.coordinators.internal_producer import PRODUCE_SECONDS_MAX, InternalProducer
from millpond_broker.core.access.rules import is_tenant
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.admin_requests import new_topic
from millpond_broker.core.cluster.companions import owned_by
from millpond_broker.core.queues.dead_letter_format import Message, encode_dead_letters
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.pending_dead_letters import RETENTION_MS, TOGETHER_MAX, Letter
from millpond_broker.core.queues.progress import LetterProducer
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

TOGETHER_BYTES: Final = 256 << 10
"""The maximum number of bytes in one batch, unless it has only one dead letter."""
READ_BYTES: Final = 1 << 20
"""How much of the source log is read and decoded for one batch: a few milliseconds' work."""
WRITE_BACKOFF: Final = Backoff.doubling(0.1, 5.0)
"""The pauses after failures to write dead letters. The first are short: their topic may be about to open."""


class DeadLetters:
    """Builds batches of dead letters and produces them, creating the dead-letter topic if necessary."""

    def __init__(
        self,
        metadata: Metadata,
        internal_producer: InternalProducer,
        clock: Clock,
        *,
        new_id: Callable[[], bytes],
        new_producer_id: Callable[[], Awaitable[int]],
    ) -> None:
        self._metadata = metadata
        self._internal_producer = internal_producer
        self._clock = clock
        self._new_id = new_id
        self.new_producer_id: Final = new_producer_id

    async def produce(
        self, source: Partition, group: str, letters: Sequence[Letter], producer: LetterProducer
    ) -> None:
        """Produce dead letters. With the same `producer` they are stored once, however often this is called.
        Raises retriable errors, and OutOfOrderSequence if the topic expects another sequence.
        """
        await source.preloader.wait_for_each(offset for offset, _ in letters)
        messages = _MessageReader(source)
        found = [(messages.find(offset), redelivery) for offset, redelivery in letters]
        if len(found) == 1 and found[0][0] is None:
            return  # retention has removed the message
        # The batch may already be stored, so it keeps its size: a message that was removed meanwhile gets a
        # dead letter without a value.
        whole = [
            (messages.placeholder(offset) if message is None else message, redelivery)
            for (offset, _), (message, redelivery) in zip(letters, found, strict=True)
        ]
        batch = encode_dead_letters(whole, group, producer, self._clock.now_ms())
        await self._internal_producer.produce(
            await self._ensure_dead_letter_topic(source), 0, bytes(batch.data)
        )

    def count_fitting_in_batch(self, source: Partition, letters: Sequence[Letter]) -> int:
        """Return how many of these dead letters fit in one batch, up to the first cold one."""
        messages = _MessageReader(source)
        size = 0
        for number, (offset, redelivery) in enumerate(letters):
            if not messages.is_cached(offset):
                return number
            message = messages.find(offset)
            if message is not None:
                size += len(message.key or b"") + len(message.value or b"") + len(redelivery.reason)
                size += sum(len(name) + len(value) for name, value in message.headers.multi_items())
            if size > TOGETHER_BYTES or messages.read_bytes > READ_BYTES:
                return number
        return len(letters)

    async def _ensure_dead_letter_topic(self, source: Partition) -> bytes:
        """Return the id of the dead-letter topic, creating the topic if it is missing."""
        image = self._metadata.image
        name = source.name.topic + DEAD_LETTERS
        if name not in image.topic_ids:
            command = new_topic(
                image,
                topic_id=companion_id(self._new_id(), source.topic_id),
                name=name,
                partitions=1,
                replicas=None,
                min_insync=None,
                config={"retention_ms": str(RETENTION_MS)},
            )
            try:
                await self._metadata.propose(owned_by(image, command, source.topic_id))
            except TopicExists:  # another broker was faster
                async with asyncio.timeout(PRODUCE_SECONDS_MAX):
                    await self._metadata.wait(lambda image: name in image.topic_ids)
        image = self._metadata.image
        if name not in image.topic_ids:
            raise UnknownTopic(topic=name)
        topic = image.topics[image.topic_ids[name]]
        if topic.config.cleanup_policy != "delete":
            raise InvalidRequest(reason=f"{name} is compacted, and would lose dead letters: delete it")
        belongs_to_source = companion_id(topic.topic_id, source.topic_id) == topic.topic_id
        if not belongs_to_source and is_tenant(image.access.rights, source.name.topic):
            raise InvalidRequest(reason=f"{name} belongs to the tenant {source.name.topic}")
        return topic.topic_id


class _MessageReader:
    """Reads the messages of a partition. Consecutive lookups in one stored batch decode it only once."""

    def __init__(self, source: Partition) -> None:
        self._source = source
        self._batch: dict[int, Message] = {}
        self.read_bytes = 0

    def is_cached(self, offset: int) -> bool:
        """Whether `find` would not wait for the disk."""
        return offset in self._batch or self._source.is_cached(offset)

    def find(self, offset: int) -> Message | None:
        """Return the message at this offset; None if it has been removed."""
        if offset not in self._batch:
            stored = self._source.read(offset, 1)
            if not stored or stored[0].batch.header.base_offset > offset:
                return None
            self.read_bytes += len(stored[0].batch.data)
            records = decode_batch(stored[0].batch).records(*self._source.name)
            self._batch = {record.offset: record for record in records}
        return self._batch.get(offset)

    def placeholder(self, offset: int) -> Message:
        """Return an empty placeholder for a removed message."""
        return Record(*self._source.name, offset, 0, None, None, NO_HEADERS)


class DeadLetterWriter:
    """Produces the dead letters of one queue in one partition, in order (rule Q9). `run` is its task."""

    def __init__(
        self,
        partition: Partition,
        group: str,
        letters: DeadLetters,
        *,
        wake: Callable[[], None],
        may_join: Callable[[], bool],
    ) -> None:
        """`wake`: called when there is something to store. `may_join`: whether several dead letters may share
        a batch.
        """
        self._partition = partition
        self._group = group
        self._letters = letters
        self._wake = wake
        self._may_join = may_join
        self._has_some = asyncio.Event()

    def call(self) -> None:
        """Wake the writer: there are dead letters to produce."""
        self._has_some.set()

    async def run(self, table: LeaseTable) -> None:
        """Produce until cancelled. Failures are retried, since the dead-letter topic may be about to open."""
        retries = 0
        while True:
            await self._has_some.wait()
            self._has_some.clear()
            found = table.letters.next()
            if not found:
                continue
            try:
                await self._produce(table, found)
            except (MillpondError, TimeoutError) as error:
                log_name = str(self._partition.name)
                pause_s = WRITE_BACKOFF.pause_s(retries)
                level = logging.WARNING if pause_s >= 1 else logging.DEBUG
                event(_log, level, "dead_letter_waits", log=log_name, error=str(error))
                if isinstance(error, MillpondError) and not error.retriable:
                    table.letters.refused(found)
                await asyncio.sleep(pause_s)
                retries += 1
            else:
                retries = 0
            self._wake()

    async def _produce(self, table: LeaseTable, found: Sequence[Letter]) -> None:
        letters = table.letters
        producer = table.letters.producer
        if producer is None or not await self._is_accepted(found, producer):
            letters.set_producer_id(await self._letters.new_producer_id())
            return
        together = 0
        if self._may_join():
            behind = letters.after(found, TOGETHER_MAX)
            together = self._letters.count_fitting_in_batch(self._partition, behind)
        letters.produced(found, together)

    async def _is_accepted(self, found: Sequence[Letter], producer: LetterProducer) -> bool:
        """Produce letters. Return False if the topic lacks earlier batches, so that they need a new
        producer.
        """
        try:
            await self._letters.produce(self._partition, self._group, found, producer)
        except OutOfOrderSequence as error:
            # The topic is past this sequence if it has the batch as it was before a loss took a part of it.
            return error.expected >= producer.sequence + len(found)
        return True
