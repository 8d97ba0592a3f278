"""Produces the scheduled messages for one target, each exactly once (rule S1).

A writer commits which messages form the next batches, sends the batches, and then commits their arrival
together with the choice of the next ones. After a fail-over the new leader finds the open batches, and sends
them again unchanged.

A partition that has not taken its batch within BEHIND_SECONDS is *behind*. Its later messages are held back
in their order, and those for other partitions go on.

`schedules.dispatcher` makes the writers, and runs each while it has work.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import chain
from typing import Final, NamedTuple

from millpond.wire.companions import PRIORITIES, companion, companion_id
from millpond.wire.errors import (
    InvalidRecord,
    InvalidRequest,
    MillpondError,
    OffsetOutOfRange,
    OutOfOrderSequence,
    TooManyKeys,
)
from millpond.wire.growths import ancestors, is_outdated
from millpond.wire.partitioner import KEY_HASHES
from millpond.wire.records.batch import Producer, encode_batch
from millpond.wire.records.record import Headers
from millpond_broker.coordinators.host import Reply
from millpond_broker.coordinators.internal_producer import InternalProducer
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.coordination import CoordinatorCall
from millpond_broker.core.metadata.growths import growths_of
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.queues.priorities import excluding_group
from millpond_broker.core.schedules.due_index import Entry, due_ms_of
from millpond_broker.core.schedules.events import Opened
from millpond_broker.core.schedules.machine import Batch, Place, Produce, Remove, Target
from millpond_broker.core.schedules.messages import NEW, Message, decode_message
from millpond_broker.core.schedules.runs import run_after
from millpond_broker.observe.logs import event
from millpond_broker.schedules.log import ScheduledLog
from millpond_broker.schedules.throttle import BacklogThrottle
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

MESSAGES_MAX: Final = 1000
"""The maximum number of messages in the batches that are chosen together: a few milliseconds' work."""
BYTES_MAX: Final = 1 << 20
"""The maximum number of bytes in those batches, unless a single message is larger."""
TOGETHER_MESSAGES: Final = 50
"""This many messages are a millisecond's work. After more, the writer yields to other tasks."""
AHEAD_MESSAGES: Final = 5000
"""The records of this many messages are read together, if that many are due."""
AHEAD_BATCHES: Final = 32
"""How many batches of the log are read without yielding: a few milliseconds' work."""
PAUSE_FACTOR: Final = 3.0
"""After work on many messages, a writer pauses for this many times as long, up to WORK_PAUSE_SECONDS_MAX."""
WORK_PAUSE_SECONDS_MAX: Final = 0.01
SPREAD_MS: Final = 1000
"""The time for which messages without a key go to the same partition, unless there are many of them."""
WRITE_BACKOFF: Final = Backoff((0.05, 0.1, 0.2, 0.5, 1.0))
"""The pauses after failures to write messages to their topic, or to store that in the scheduler's log."""
RELEASE_POLL_SECONDS: Final = 0.05
"""The time between two checks of `is_release_late`, which keeps a writer from opening further batches."""
BEHIND_SECONDS: Final = 0.5
"""How long the next batches wait for a batch that has not arrived. After that, its partition is behind."""
POLL_SECONDS: Final = 0.1
"""How often a writer that only waits for partitions that are behind checks for other due messages."""
NO_ROOM_BACKOFF: Final = Backoff.fixed(5.0)
"""How long after the last refusal the messages for which a key index had no room are tried again."""


class DueMessage(NamedTuple):
    """A message that is to be produced now. `size` is that of its record in the coordinator's log."""

    entry: Entry
    message: Message
    size: int


def _partition_of(message: Message, topic: TopicImage) -> int | None:
    """Return the partition of a message, or None if it has no key and any will do."""
    return (
        None if message.key is None else KEY_HASHES[topic.config.key_hash](message.key, len(topic.partitions))
    )


class TargetWriter:
    """Produces the due messages of one target. `run` ends when nothing is due, and can be called again."""

    def __init__(
        self,
        log: ScheduledLog,
        target: Target,
        number: int,
        *,
        clock: Clock,
        image: Callable[[], MetadataImage],
        internal_producer: InternalProducer,
        new_producer_id: Callable[[], Awaitable[int]],
        throttle: BacklogThrottle,
        wake: Callable[[int], None],
    ) -> None:
        """`number`: the target's index in `ScheduleMachine.targets`. `throttle`: shared within this broker.
        `wake` is called with the due time of the earliest next run that the writer has scheduled.
        """
        self._wake = wake
        self.is_running = self._is_waiting = False
        """`is_running`: `run` has a task. `_is_waiting`: that task only waits for batches that are on their
        way.
        """
        self._reason = ""
        """Why the last attempt to write has failed; empty once all batches have arrived."""
        self._log = log
        self._target = target
        self._number = number
        self._clock = clock
        self._image = image
        self._internal_producer = internal_producer
        self._new_producer_id = new_producer_id
        self._throttle = throttle
        # None if the next batches need a new producer id.
        self._producer_id: int | None = None
        # The next sequence number, by topic id and partition.
        self._sequences: dict[tuple[bytes, int], int] = {}
        # How many rounds had many messages. Each such round moves messages without a key on to the next
        # partition.
        self._rounds = 0
        # The partitions whose open batches have arrived. This is committed with the choice of the next ones.
        self._sent: dict[Place, None] = {}
        # The batches that are on their way.
        self._sending: dict[Place, asyncio.Task[None]] = {}
        # The messages of the batches that were chosen last, by partition, so that they are read once.
        self._chosen: dict[int, list[Message]] = {}
        # For each partition, how many partitions the topic had when this writer chose its last batch.
        self._placed_by: dict[int, int] = {}
        # The records that `_read_ahead` has read for the next messages, by offset.
        self._read: dict[int, bytes] = {}
        # What the topic allows. Messages that were set aside are tried again when it changes.
        self._record_bytes_max = 0
        self._needs_keys = False
        # Whether the last choice has set messages aside or held them back. Further due messages may then
        # follow.
        self._has_set_aside = False
        # Keys for which the topic's index had no room, and when they are tried again.
        self._without_room: set[bytes | None] = set()
        self._room_check_at = 0.0
        # This many of the next messages are produced one by one, to find those for which the key index has no
        # room.
        self._singles = 0

    def retry_keys_without_room(self) -> None:
        """Make the messages that a full key index has refused due again, if it is time."""
        is_busy = self.is_running and not self._is_waiting
        if self._without_room and not is_busy and self._clock.monotonic() >= self._room_check_at:
            self._without_room.clear()
            self._log.messages.pending.retry_set_aside(self._number)

    def reason(self, entry: Entry, message: Message) -> str:
        """Return why a due message has not been produced; empty if nothing is wrong."""
        if self._log.messages.pending.is_set_aside(entry):
            return self._why_not_producible(message)
        return self._reason

    def has_sent(self, place: Place) -> bool:
        """Whether the open batch for this partition is known to have arrived."""
        return place in self._sent

    def _why_not_producible(self, message: Message) -> str:
        """Return why a message cannot be produced as it is; empty if it can."""
        if message.size_bytes > self._record_bytes_max:
            return f"it is larger than the {self._record_bytes_max} bytes that its topic allows"
        if self._needs_keys and message.key is None:
            return "it has no key, which its compacted topic requires"
        if message.key in self._without_room:  # later messages of the key too, which keeps their order
            return "the key index of its topic has no room for its key"
        if message.cron:
            try:
                self._next_run(message)
            except InvalidRequest as error:  # brokers may know different time zones
                return str(error)
        return ""

    async def run(self, *, is_idle: bool) -> None:
        """Produce all due messages. With `is_idle`, also commit that the last batches have arrived, which
        otherwise waits for the next batches.
        """
        failures = 0
        has_more = True
        self._log.messages.pending.release_held(self._number)  # if the last run has failed
        try:
            async with asyncio.TaskGroup() as tasks:
                while has_more or self._sending:
                    if not has_more:
                        is_idle = self._is_waiting = True
                        await asyncio.wait(self._sending.values(), timeout=POLL_SECONDS)
                        self._is_waiting = False
                    try:
                        has_more = await self._produce_one_round(tasks, is_idle=is_idle)
                        failures = 0
                    except (MillpondError, TimeoutError) as error:
                        # The change may or may not have been committed: the state machine knows.
                        self._producer_id = None
                        await self._back_off(error, failures)
                        has_more, failures = True, failures + 1
        finally:
            self.is_running = self._is_waiting = False
            self._sending.clear()
            self._read = {}

    async def _back_off(self, error: Exception, failures: int) -> None:
        self._reason = str(error) or "the replicas did not answer in time"
        event(_log, logging.DEBUG, "not_posted", log=str(self._log.partition.name), error=self._reason)
        await asyncio.sleep(WRITE_BACKOFF.pause_s(failures))

    async def _produce_one_round(self, tasks: asyncio.TaskGroup, *, is_idle: bool) -> bool:
        """Send the open batches, and choose the next ones. Return whether there was anything to do."""
        messages = self._log.messages
        if self._producer_id is None:
            self._producer_id = await self._new_producer_id()
            self._sequences.clear()
        begun = {
            place: tasks.create_task(self._send(batch), name="batch")
            for place, batch in messages.batches.items()
            if not (place in self._sent or place in self._sending)
            and messages.target_number(place) == self._number
        }
        if begun:
            self._sending |= begun
            await asyncio.wait(begun.values(), timeout=BEHIND_SECONDS)
        self._note_arrivals(begun)
        if self._are_all_behind(self._destination_topic()):
            return False
        if first := messages.pending.due(self._number, 1):
            await self._log.committed(first[0].offset + 1)
            if first[0].offset not in self._read:
                await self._read_ahead()
        async with self._throttled(len(messages.pending.due(self._number, TOGETHER_MESSAGES + 1))):
            must_wait = self._log.is_release_late
            chosen = None if must_wait else self._open_next_batches(is_idle=is_idle)
        if must_wait:
            await asyncio.sleep(RELEASE_POLL_SECONDS)
            return True
        if chosen is not None:
            await chosen.wait()
        return chosen is not None or self._has_set_aside

    def _are_all_behind(self, topic: TopicImage | None) -> bool:
        return topic is not None and len(self._sending) >= len(topic.partitions)

    def _note_arrivals(self, begun: Container[Place]) -> None:
        """Note which batches have arrived.

        A batch that was not `begun` in this round was late, so messages may have been held back for its
        partition.
        """
        for place in [place for place, task in self._sending.items() if task.done()]:
            self._sending.pop(place).result()
            self._sent[place] = None
            if place not in begun:
                self._log.messages.pending.release_held(self._number)
            if not self._sending:
                self._reason = ""

    @asynccontextmanager
    async def _throttled(self, messages: int) -> AsyncIterator[None]:
        """Throttle a block that works on this many messages.

        With many messages, writers run one at a time and pause afterwards: a million messages that are due at
        once must not block everything else. Writers with few messages take no lock. They run at the same
        time, so that what they append is replicated and synced together.
        """
        if messages <= TOGETHER_MESSAGES:
            yield
            return
        async with self._throttle.lock:
            began = self._clock.monotonic()
            yield
            took = self._clock.monotonic() - began
            rest = max(
                self._throttle.seconds(messages) - took, min(WORK_PAUSE_SECONDS_MAX, PAUSE_FACTOR * took)
            )
            await asyncio.sleep(rest)

    async def _read_ahead(self) -> None:
        """Read the next due messages' records in one pass, if there are many.

        They may be anywhere in the log, and one batch of the log holds messages with many due times. Without
        this, that batch would be read again in each round.
        """
        pending = self._log.messages.pending
        end = self._log.leader.high_watermark
        count = min(AHEAD_MESSAGES // len(pending.targets()), BYTES_MAX // self._average_bytes)
        entries = pending.due(self._number, count)
        self._read = {}
        await self._log.partition.preloader.wait_for_each(entry.offset for entry in entries)
        if len(entries) <= MESSAGES_MAX:
            return
        parts = self._log.records_by_batch(entry.offset for entry in entries if entry.offset < end)
        with suppress(OffsetOutOfRange):  # the log was trimmed meanwhile, and the records have moved
            for number, part in enumerate(parts, 1):
                self._read.update(part)
                if number % AHEAD_BATCHES == 0:
                    await asyncio.sleep(0)

    @property
    def _average_bytes(self) -> int:
        messages = self._log.messages
        return messages.live_bytes // max(1, len(messages.pending)) + 1

    # --- choosing batches -----------------------------------------------------------------------------

    def _open_next_batches(self, *, is_idle: bool) -> Reply | None:
        """Append the arrival of the sent batches and the choice of the next ones in one step, so that no
        message is cancelled in between.

        Return the reply that comes once that is committed, or None if there is nothing to append.
        """
        topic = self._destination_topic()
        if self._are_all_behind(topic):
            return None
        due = self._next_due_messages(topic)
        topic = self._destination_topic(due)
        self._chosen.clear()
        closes_now = is_idle or self._log.holds.is_held
        if not due and not (closes_now and self._sent):
            return None
        opened = [] if topic is None else self._plan_batches(topic, due)
        again = [] if topic is None else self._next_runs(due)
        if topic is None and due:
            topic_id = self._target.topic_id.hex()
            event(_log, logging.INFO, "scheduled_dropped", topic_id=topic_id, messages=len(due))
            gone = Remove([each.entry for each in due], [each.size for each in due])
            self._log.serve([CoordinatorCall(None, gone)])
        reply = Reply()
        self._log.serve([CoordinatorCall(reply, Produce(list(self._sent), opened, again))])
        self._log.batch_changes += len(opened)
        self._sent.clear()
        if again:
            self._wake(min(each.due_ms for each in again))
        return reply

    def _next_due_messages(self, topic: TopicImage | None) -> list[DueMessage]:
        """Return the next messages to produce.

        Messages that the topic does not accept are set aside, and those for a partition that is behind are
        held back.
        """
        if self._log.holds.is_held or not self._image().role.is_primary:  # rules 60 and M1
            self._has_set_aside = False
            return []
        pending = self._log.messages.pending
        limit = 0
        needs_keys = False
        if topic is not None:
            limit = topic.config.record_bytes_max
            needs_keys = topic.config.cleanup_policy != "delete"
        if (limit, needs_keys) != (self._record_bytes_max, self._needs_keys):
            self._record_bytes_max = limit
            self._needs_keys = needs_keys
            pending.retry_set_aside(self._number)
        end = self._log.leader.high_watermark
        bytes_max = min(BYTES_MAX, self._log.partition.options.limits.batch_bytes_max // 4)
        count = 1 if self._singles else max(1, min(MESSAGES_MAX, bytes_max // self._average_bytes))
        self._singles = max(0, self._singles - 1)
        entries = [entry for entry in pending.due(self._number, count) if entry.offset < end]
        ahead = self._read
        records = self._log.records(entry.offset for entry in entries if entry.offset not in ahead)
        found: list[DueMessage] = []
        size = 0
        aside = 0
        reason = ""
        behind = self._partitions_held_back(topic)
        has_held = False
        for entry in entries:
            data = ahead[entry.offset] if entry.offset in ahead else records[entry.offset]
            size += len(data)
            if found and size > bytes_max:
                break
            ahead.pop(entry.offset, None)
            message = decode_message(data)
            is_plain = len(data) <= limit and not (message.cron or needs_keys)
            if topic is not None and not is_plain and (why := self._why_not_producible(message)):
                pending.set_aside(entry)
                aside = aside + 1
                reason = why
            elif behind and topic is not None and _partition_of(message, topic) in behind:
                pending.hold_back(entry)
                has_held = True
            else:
                found.append(DueMessage(entry, message, len(data)))
        self._has_set_aside = aside > 0 or has_held
        if topic is not None and aside:
            event(
                _log, logging.WARNING, "scheduled_set_aside", topic=topic.name, messages=aside, reason=reason
            )
        return found

    def _partitions_held_back(self, topic: TopicImage | None) -> set[int]:
        """Return the partitions that are behind, and those whose keys may be in a batch for an ancestor that
        was chosen before a growth (rule 86).
        """
        behind = {place.partition for place in self._sending}
        if topic is None or not behind or not (growths := growths_of(topic)):
            return behind
        outdated = {number for number in behind if is_outdated(growths, self._placed_by.get(number, 0))}
        return behind | {
            number
            for number in range(len(topic.partitions) if outdated else 0)
            if any(ancestor.partition in outdated for ancestor in ancestors(growths, number))
        }

    def _destination_topic(self, due: Sequence[DueMessage] = ()) -> TopicImage | None:
        """Return the target's priority topic, or None if the topic was deleted. Return the named topic if
        there is no priority topic, or if an order excludes the priority of a `due` message (rule Q8).
        """
        image = self._image()
        named = image.topics.get(self._target.topic_id)
        if named is None:
            return None
        found = image.topic_ids.get(companion(named.name, PRIORITIES[self._target.priority]))
        if not found or companion_id(found, named.topic_id) != found:
            return named
        has_key = any(each.message.key is not None for each in due)
        return image.topics[found] if excluding_group(image, named, has_key=has_key) is None else named

    def _next_runs(self, due: Sequence[DueMessage]) -> list[Message]:
        """Return the next runs of these messages (rule S3). Missed runs are skipped."""
        return [
            message.after(message.due_ms)._replace(due_ms=self._next_run(message), number=NEW)
            for _, message, _ in due
            if message.cron
        ]

    def _next_run(self, message: Message) -> int:
        """Return the time of a cron message's next run. Raises InvalidRequest."""
        return run_after(message.cron, message.timezone, message.due_ms, self._clock.now_ms())

    def _free_partition(self, topic: TopicImage, turn: int) -> int:
        """Return the partition for messages without a key: the first from `turn` on that is not behind and
        has a leader. If none of them has a leader, return the first that is not behind.
        """
        count = len(topic.partitions)
        behind = {place.partition for place in self._sending}
        free = (at % count for at in range(turn, turn + count) if at % count not in behind)
        first = next(free)
        return next((at for at in chain([first], free) if topic.partitions[at].leader is not None), first)

    def _plan_batches(self, topic: TopicImage, due: Sequence[DueMessage]) -> list[Opened]:
        """Return a batch for each partition that gets some of the due messages."""
        assert self._producer_id is not None, "it was taken before"
        # The clock picks the partition, so writers with few messages agree on one without communicating.
        self._rounds += len(due) > TOGETHER_MESSAGES
        spread = self._free_partition(topic, self._rounds + self._clock.now_ms() // SPREAD_MS)
        by_partition: dict[int, list[DueMessage]] = {}
        for each in due:
            keyed = _partition_of(each.message, topic)
            by_partition.setdefault(spread if keyed is None else keyed, []).append(each)
        opened = []
        for partition, rows in by_partition.items():
            self._chosen[partition] = [each.message for each in rows]
            self._placed_by[partition] = len(topic.partitions)
            place = topic.topic_id, partition
            sequence = self._sequences.get(place, 0)
            self._sequences[place] = (sequence + len(rows)) % (1 << 31)
            opened.append(
                Opened(
                    topic_id=self._target.topic_id.hex(),
                    priority=self._target.priority,
                    due_ms=tuple(due_ms_of(each.entry.when) for each in rows),
                    numbers=tuple(each.entry.number for each in rows),
                    sizes=tuple(each.size for each in rows),
                    produced_to=topic.topic_id.hex(),
                    partition=partition,
                    producer_id=self._producer_id,
                    sequence=sequence,
                    produced_ms=self._clock.now_ms(),
                )
            )
        return opened

    # --- sending batches ------------------------------------------------------------------------------

    async def _send(self, batch: Batch) -> None:
        """Send a batch, retrying until it has arrived or its topic was deleted."""
        topic_id = bytes.fromhex(batch.opened.produced_to)
        partition = batch.opened.partition
        failures = 0
        # False once the partition has refused the sequence number: the batch then needs a new producer id.
        is_known = True
        # The latest timestamp that the topic is known to accept.
        latest_ms = batch.opened.produced_ms
        # True once the topic has refused the batch's messages: they then return to the pending ones.
        is_refused = False
        while (stored := self._log.messages.batches.get(batch.place)) is not None:
            batch = Batch(batch.opened, stored.offsets)  # its messages may have been rewritten meanwhile
            try:
                if is_refused or partition not in self._chosen:
                    await self._log.partition.preloader.wait_for_each(batch.offsets.values())
                    if (stored := self._log.messages.batches.get(batch.place)) is None:
                        return
                    batch = Batch(batch.opened, stored.offsets)
                if is_refused:
                    await self._return_to_pending(batch)
                    return
                if not is_known:
                    batch = await self._reopen_with_new_producer_id(batch)
                    is_known = True
                if batch.opened.produced_ms > latest_ms:
                    produced_ms = min(latest_ms, self._clock.now_ms())
                    batch = await self._commit_reopened(batch.opened._replace(produced_ms=produced_ms))
                async with self._throttled(len(batch.offsets)):
                    encoded = self._encode_batch(batch)
                await self._internal_producer.produce(topic_id, partition, encoded)
            except OutOfOrderSequence:
                # The topic has lost earlier batches, or forgotten this producer: it does not have this batch.
                is_known = False
            except TooManyKeys:
                is_refused = True
                self._note_no_room(batch)
            except (MillpondError, TimeoutError) as error:
                if topic_id not in self._image().topics:
                    return
                if isinstance(error, InvalidRecord) and error.timestamp_max is not None:
                    # The clock was ahead when the batch was made. An unanswered attempt may have written the
                    # batch anyway, so it keeps its sequence, by which a duplicate is recognised.
                    latest_ms = error.timestamp_max
                is_refused = isinstance(error, InvalidRecord) and bool(error.keyless_in or error.positions)
                await self._back_off(error, failures)
                failures += 1
            else:
                self._log.produced[self._target.topic_id] += len(batch.offsets)
                return

    def _note_no_room(self, batch: Batch) -> None:
        """Note that a full key index has refused a batch.

        The error does not say which keys had no room. So the messages of a larger batch are tried one by one,
        and only a batch of one message identifies a key.
        """
        if len(batch.offsets) > 1:
            self._singles += len(batch.offsets)
            return
        (record,) = self._log.records(batch.offsets.values()).values()
        self._without_room.add(decode_message(record).key)
        self._room_check_at = self._clock.monotonic() + NO_ROOM_BACKOFF.fixed_s

    async def _return_to_pending(self, batch: Batch) -> None:
        """Make the messages of a batch pending again, because the topic has refused it: it has grown, now
        requires keys, or has no room for one. The messages keep their numbers, and so their order.
        """
        records = self._log.records(batch.offsets.values())
        plain = [
            decode_message(records[batch.offsets[number]]).as_single_run()._replace(number=number)
            for number in batch.opened.numbers
        ]
        self._log.batch_changes += 1
        await self._log.ask(Produce([batch.place], again=plain))
        while self._log.messages.pending.mark_due(max(batch.opened.due_ms), MESSAGES_MAX):
            pass  # later messages must not be chosen before them
        if (opened := batch.opened).producer_id == self._producer_id:  # the topic expects the same sequence
            self._sequences[bytes.fromhex(opened.produced_to), opened.partition] = opened.sequence

    async def _reopen_with_new_producer_id(self, batch: Batch) -> Batch:
        """Reopen the batch under a new producer id."""
        producer_id = await self._new_producer_id()
        self._log.batch_changes += 1
        return await self._commit_reopened(batch.opened._replace(producer_id=producer_id, sequence=0))

    async def _commit_reopened(self, opened: Opened) -> Batch:
        """Commit a changed version of an open batch, which must happen before it is sent, and return it."""
        await self._log.ask(Produce(opened=[opened]))
        return self._log.messages.batches[Place(opened.topic_id, opened.priority, opened.partition)]

    def _encode_batch(self, batch: Batch) -> bytes:
        """Encode a batch. Every call gives the same records."""
        opened = batch.opened
        messages = self._chosen.pop(opened.partition, None)
        if messages is None:
            records = self._log.records(batch.offsets.values())
            messages = [decode_message(records[batch.offsets[number]]) for number in opened.numbers]
        keys = [message.key for message in messages]
        headers = None
        if any(message.headers or message.cron for message in messages):
            headers = [Headers.from_items(message.produced_headers) for message in messages]
        encoded = encode_batch(
            [message.value for message in messages],
            opened.produced_ms,
            keys=None if set(keys) == {None} else keys,
            headers=headers,
            producer=Producer(opened.producer_id, 0, opened.sequence),
        )
        return bytes(encoded.data)
