"""Finds and cancels single messages of a queue, in a partition that this broker leads (rules Q14 and Q15).

Callers take the answers as final. So a message is reported as settled, dead or cancelled only once that is
stored. `core/queues/key_search.py` and `core/queues/cancelling.py` decide.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from millpond.wire.errors import (
    BrokerNotReady,
    CorruptBatch,
    InvalidRequest,
    OffsetOutOfRange,
    UnsupportedFormat,
)
from millpond.wire.records.batch import Batch, parse_batch
from millpond.wire.records.slices import Slices
from millpond_broker.core.queues.administration import Located, State, locate
from millpond_broker.core.queues.cancelling import cancel, cancel_unheld, is_held
from millpond_broker.core.queues.key_search import KeySearch, Log, Message
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.flush_timer import AWAITED_MS
from millpond_broker.queues.receipt_calls import ReceiptCall
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

T = TypeVar("T")

SEARCHES_MAX: Final = 4
"""For how many groups a partition keeps an index of keys. The least recently used index is dropped."""
POLL_SECONDS: Final = 0.01
"""The time between two checks of whether the holder of a cancelled message has let go of it."""
TOGETHER: Final = 16
"""How many messages are cancelled before other tasks get a turn."""
STEP_MESSAGES: Final = 16 * TOGETHER
"""How many cancellations are stored together. More would be slow, since each cancellation searches those that
are not stored yet.
"""


class Found(NamedTuple):
    """A message and its state."""

    message: Message
    located: Located


class Cancelled(NamedTuple):
    """What has become of a message that was to be cancelled.

    The state is READY if the message is still doubtful: a worker of the last leader may hold it (rule Q3).
    """

    state: State
    is_cancelled: bool
    never_ran: bool


class PacedLog:
    """The committed records of a partition, for a search that must not hold up the event loop."""

    def __init__(self, partition: Partition) -> None:
        bounds, _ = partition.offsets(None)
        self._partition = partition
        self._preloaded = asyncio.Event()
        """Clear while the search waits for the disk."""
        self._preloaded.set()
        self.records: Final = Log(
            partition.name,
            bounds.log_start,
            bounds.high_watermark,
            partial(_read, partition),
            self._is_cached,
        )

    def _is_cached(self, offset: int, bytes_max: int) -> bool:
        if not self._partition.is_cached(offset, bytes_max, self._preloaded.set):
            self._preloaded.clear()
        return self._preloaded.is_set()

    async def paced(self, steps: Iterable[T | None]) -> AsyncIterator[T]:
        """Yield the results of a search, and let other tasks run after each of its steps."""
        for result in steps:
            if result is not None:
                yield result
            await asyncio.sleep(0)
            await self._preloaded.wait()

    async def read(self, offset: int, bytes_max: int) -> list[Batch]:
        await asyncio.sleep(0)
        if not self._is_cached(offset, bytes_max):
            await self._preloaded.wait()
        return _read(self._partition, offset, bytes_max)


class SingleMessages:
    """Finds messages by their keys, and cancels them."""

    def __init__(self, dispatchers: Dispatchers, clock: Clock) -> None:
        self._dispatchers = dispatchers
        self._clock = clock
        self._searches: WeakKeyDictionary[object, dict[str, KeySearch]] = WeakKeyDictionary()
        """The indexes by leadership and group. An index ends with its leadership, since the next leader may
        truncate the log.
        """

    async def find(self, group: str, partition: Partition, key: bytes) -> Found | None:
        """Return the newest message with a key, and its state. A state SETTLED or DEAD is durable."""
        log, leader = partition.leading()
        if log.options.compaction is not None:
            raise InvalidRequest(reason=f"topic {partition.name.topic!r} is compacted, and has no queues")
        await partition.confirm_leadership()
        queue = group, partition.topic_id, partition.name.partition
        table = await self._dispatchers.view(*queue)
        searches = self._searches.setdefault(leader, {})
        search = searches.pop(group, None) or KeySearch(group)
        searches[group] = search  # at the end, as the most recently used
        if len(searches) > SEARCHES_MAX:
            del searches[next(iter(searches))]
        paced = PacedLog(partition)
        message = None
        try:
            async for found in paced.paced(search.search(key, paced.records, table)):
                message = found
        except OffsetOutOfRange:
            raise BrokerNotReady(reason="retention has removed messages during the search") from None
        if message is None:
            return None
        located = self._locate(table, message.offset)
        if located.state in (State.SETTLED, State.DEAD) and table.changes.is_unstored(message.offset):
            async with ReceiptCall(self._dispatchers.of(*queue)) as call:
                table = await call.wait_for_table()
                located = self._locate(table, message.offset)
                await call.wait_until_stored(table)
        if located.state is State.READY and _will_be_rejected(table, message):
            located = located._replace(state=State.SETTLED)
        return Found(message, located)

    async def cancel(
        self,
        group: str,
        partition: Partition,
        offset: int,
        wait_s: float,
        leader_epoch: int | None,
        *,
        is_marked: bool,
    ) -> Cancelled:
        """Cancel a message, and wait up to `wait_s` until nobody holds it. The answer is durable.

        `leader_epoch`: the epoch in which the caller has found the message. If the log has lost the message
        since, another one may have its offset, and nothing is cancelled (rule 3).
        `is_marked`: whether replays are to leave the message out.
        """
        dispatcher = self._dispatchers.of(group, partition.topic_id, partition.name.partition)
        async with ReceiptCall(dispatcher) as call:
            table = await call.wait_for_table()
            bounds = partition.stable_bounds()
            is_lost = partition.resumed_at(offset + 1, leader_epoch) <= offset
            if is_lost:
                return Cancelled(State.SETTLED, is_cancelled=False, never_ran=False)
            if offset >= partition.bounds().log_end:
                raise InvalidRequest(reason=f"{partition.name} has no offset {offset}")
            if offset >= bounds.high_watermark:
                raise BrokerNotReady(reason="the message is in or behind an open transaction")
            table.advance(bounds.log_start, bounds.high_watermark)
            is_cancelled = cancel(table, offset, self._clock.now_ms())
            if is_cancelled and is_marked and table.has_letters:
                table.changes.exclude_from_replays(offset, table.log_start)
            dispatcher.interrupt()
            dispatcher.hurry(AWAITED_MS)
            dispatcher.wake()
            until = self._clock.monotonic() + wait_s
            while (state := self._state_of(table, offset)) in (State.LEASED, State.READY):
                if self._clock.monotonic() >= until or dispatcher.table is not table:
                    break
                await asyncio.sleep(POLL_SECONDS)
            answer = Cancelled(state, is_cancelled, offset in table.changes.never_ran)
            await call.wait_until_stored(table)
            return answer

    async def cancel_unheld(
        self, group: str, partition: Partition, keys: Mapping[int, bytes]
    ) -> dict[int, bool]:
        """Cancel the messages that nobody holds, durably. Return for each of those whether it never ran.

        `keys` has the expected key of each offset. A record with another key is left alone.
        """
        dispatcher = self._dispatchers.of(group, partition.topic_id, partition.name.partition)
        async with ReceiptCall(dispatcher) as call:
            table = await call.wait_for_table()
            bounds = partition.stable_bounds()
            table.advance(bounds.log_start, bounds.high_watermark)
            offsets = await _with_keys(partition, keys, bounds.high_watermark)
            settled: dict[int, bool] = {}
            for end in range(TOGETHER, len(offsets) + TOGETHER, TOGETHER):
                if dispatcher.table is not table:
                    break  # the state was dropped, and the wait below raises the reason
                settled |= cancel_unheld(table, offsets[end - TOGETHER : end], self._clock.now_ms())
                dispatcher.interrupt()
                if end % STEP_MESSAGES:
                    await asyncio.sleep(0)
                else:
                    await call.wait_until_stored(table)
            await call.wait_until_stored(table)
            return settled

    def _state_of(self, table: LeaseTable, offset: int) -> State:
        """Return the state of a message that was to be cancelled, as `Cancelled` reports it."""
        if offset in table.doubtful:
            return State.READY
        if is_held(table, offset):
            return State.LEASED
        return self._locate(table, offset).state

    def _locate(self, table: LeaseTable, offset: int) -> Located:
        return locate(table, offset, self._clock.now_ms())


def _will_be_rejected(table: LeaseTable, message: Message) -> bool:
    """Whether the queue's filter has not judged a message yet, and is going to reject it."""
    verdicts = table.filter_verdicts
    if verdicts is None or message.offset < verdicts.end:
        return False
    return not verdicts.filter.accepts([message.key], [message.headers])[0]


async def _with_keys(partition: Partition, keys: Mapping[int, bytes], end: int) -> list[int]:
    """Return the offsets below `end` whose records have these keys. Reads each batch once.

    The caller may have got the offsets from a log that has lost records since, and has others in their place.
    """
    unchecked = sorted((offset for offset in keys if offset < end), reverse=True)
    matching = []
    log = PacedLog(partition)
    while unchecked:
        offsets = [unchecked.pop()]
        try:
            batches = await log.read(offsets[0], 1)
        except OffsetOutOfRange:
            continue
        for batch in batches:
            while unchecked and unchecked[-1] < batch.header.next_offset:
                offsets.append(unchecked.pop())
            try:
                records = Slices(batch)
                stored_keys = records.keys()
            except (CorruptBatch, UnsupportedFormat):  # the caller tries these singly, and gets the error
                continue
            for offset in offsets:
                at = records.position_of(offset)
                if at is not None and stored_keys[at] == keys[offset]:
                    matching.append(offset)
    return matching


def _read(partition: Partition, offset: int, bytes_max: int) -> list[Batch]:
    """Read batches from an offset on. Those of aborted transactions come back empty."""
    stored = partition.read(offset, bytes_max)
    if partition.aborted_among(stored):
        return [parse_batch(data) for data in partition.without_aborted(stored)]
    return [stored_batch.batch for stored_batch in stored]
