"""Dead letters: messages that no worker could handle go to `<topic>.dlq`, each exactly once (rule Q9).

The topic is created on first use, and may be led by another broker. A dead letter has the key, value and
headers of the message, plus headers with its origin and the reason for the failure.

`core/queues/pending_dead_letters.py` decides which letters go next, and under which sequence. Each
`dispatcher` has a `DeadLetterWriter`, which produces them through the broker's one `DeadLetters`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final

from millpond.wire.companions import DEAD_LETTERS, companion_id
from millpond.wire.errors import (
    ClusterReadOnly,
    InvalidRequest,
    MillpondError,
    OutOfOrderSequence,
    TopicExists,
    UnknownTopic,
)
from millpond.wire.records.batch import decode_batch
from millpond.wire.records.record import NO_HEADERS, Record
from millpond_broker.coordinators.internal_producer import PRODUCE_SECONDS_MAX, InternalProducer
from millpond_broker.core.access.rules import is_tenant
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.admin_requests import new_topic
from millpond_broker.core.queues.dead_letter_format import Message, encode_dead_letters
from millpond_broker.core.queues.dead_letter_retention import initial_retention
from millpond_broker.core.queues.pending_dead_letters import TOGETHER_MAX, Letter, Letters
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
"""The pauses after failures to write dead letters. The first pauses are short, since a new dead-letter topic
may be about to get its leader.
"""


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
        """Produce dead letters in one batch.

        With the same `producer` they are stored once, however often this is called. Raises OutOfOrderSequence
        if the topic expects another sequence, and the other errors of reading and producing.
        """
        await source.preloader.wait_for_each(offset for offset, _ in letters)
        reader = _MessageReader(source)
        messages = [reader.find(offset) for offset, _ in letters]
        if len(messages) == 1 and messages[0] is None:
            return  # retention has removed the message
        # The batch may already be stored, so it keeps its size: a message that was removed meanwhile gets a
        # dead letter without a value.
        contents = []
        for message, (offset, redelivery) in zip(messages, letters, strict=True):
            content = reader.placeholder(offset) if message is None else message
            contents.append((content, redelivery))
        batch = encode_dead_letters(contents, group, producer, self._clock.now_ms())
        topic_id = await self._ensure_dead_letter_topic(source)
        await self._internal_producer.produce(topic_id, 0, bytes(batch.data))

    def count_fitting_in_batch(self, source: Partition, letters: Sequence[Letter]) -> int:
        """Return how many of these dead letters fit in one batch. This does not wait for the disk, so the
        batch ends before the first message that is not cached.
        """
        reader = _MessageReader(source)
        size_bytes = 0
        for number, (offset, redelivery) in enumerate(letters):
            if not reader.is_cached(offset):
                return number
            message = reader.find(offset)
            if message is not None:
                size_bytes += len(message.key or b"") + len(message.value or b"") + len(redelivery.reason)
                size_bytes += sum(len(name) + len(value) for name, value in message.headers.multi_items())
            if size_bytes > TOGETHER_BYTES or reader.read_bytes > READ_BYTES:
                return number
        return len(letters)

    async def _ensure_dead_letter_topic(self, source: Partition) -> bytes:
        """Return the id of the dead-letter topic, creating the topic if it is missing."""
        image = self._metadata.image
        name = source.name.topic + DEAD_LETTERS
        if name not in image.topic_ids:
            image.role.check_writable()
            command = new_topic(
                image,
                topic_id=companion_id(self._new_id(), source.topic_id),
                name=name,
                partitions=1,
                replicas=None,
                min_insync=None,
                config=initial_retention(image, source.topic_id),
            )
            try:
                await self._metadata.propose(replace(command, owner_id=source.topic_id))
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
        """The messages of the batch that was decoded last, by offset."""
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
        wake_dispatcher: Callable[[], None],
    ) -> None:
        """`wake_dispatcher`: called when there is something to store."""
        self._partition = partition
        self._group = group
        self._letters = letters
        self._wake_dispatcher = wake_dispatcher
        self._has_letters = asyncio.Event()

    def wake(self) -> None:
        """Wake the writer: there are dead letters to produce."""
        self._has_letters.set()

    async def run(self, pending: Letters) -> None:
        """Produce the pending letters until cancelled. Failures are retried, with growing pauses."""
        retries = 0
        while True:
            await self._has_letters.wait()
            self._has_letters.clear()
            batch = pending.next()
            if not batch:
                continue
            try:
                await self._produce(pending, batch)
            except (MillpondError, TimeoutError) as error:
                log_name = str(self._partition.name)
                pause_s = WRITE_BACKOFF.pause_s(retries)
                level = logging.WARNING if pause_s >= 1 else logging.DEBUG
                event(_log, level, "dead_letter_waits", log=log_name, error=str(error))
                is_final = isinstance(error, MillpondError) and not error.retriable
                if is_final and not isinstance(
                    error, ClusterReadOnly
                ):  # which says nothing about the letters
                    pending.refused(batch)
                await asyncio.sleep(pause_s)
                retries += 1
            else:
                retries = 0
            self._wake_dispatcher()

    async def _produce(self, pending: Letters, batch: Sequence[Letter]) -> None:
        """Produce one batch, or get a producer id for it. The next batch waits until the result is stored."""
        producer = pending.producer
        if producer is None or not await self._is_accepted(batch, producer):
            pending.set_producer_id(await self._letters.new_producer_id())
            return
        following = pending.after(batch, TOGETHER_MAX)
        pending.produced(batch, self._letters.count_fitting_in_batch(self._partition, following))

    async def _is_accepted(self, batch: Sequence[Letter], producer: LetterProducer) -> bool:
        """Produce a batch. Return False if the topic lacks earlier batches of this producer, so that the
        letters need a new producer id.
        """
        try:
            await self._letters.produce(self._partition, self._group, batch, producer)
        except OutOfOrderSequence as error:
            # The topic may have this batch with more letters, whose messages the source has lost since. It
            # then expects a later sequence, and these letters count as written (rule Q9).
            return error.expected >= producer.sequence + len(batch)
        return True
