"""Finds the messages that an administrator selects in a partition that this broker leads, and changes them
(rule Q27). `core/queues/selection.py` decides.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from millpond.wire.errors import BrokerNotReady, OffsetOutOfRange
from millpond.wire.ranges import Range, ranges_of
from millpond.wire.records.batch import decode_batch
from millpond.wire.records.record import NO_HEADERS, Record
from millpond.wire.selections import Selection
from millpond_broker.core.queues.administration import (
    Listed,
    State,
    change,
    retry_now,
    skip_failed,
    without_redriven,
)
from millpond_broker.core.queues.key_search import KeyHashes, Message
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Changed
from millpond_broker.core.queues.placement.record_keys import has_records, order_key
from millpond_broker.core.queues.selection import (
    Action,
    Moment,
    Selected,
    blocking_offsets,
    failure_in,
    has_record,
    has_wait,
)
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.receipt_calls import ReceiptCall
from millpond_broker.queues.single_messages import SEARCHES_MAX, PacedLog
from millpond_broker.replication.lag import hidden_offset_counter
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

TOGETHER: Final = 500
"""How many records are judged, or how many ranges are changed, before other tasks get a turn."""
READ_BYTES: Final = 64 << 10
"""The size of a read if the next records that are wanted lie close together."""

ListPage = Callable[[State, int, str, int], Awaitable[list[Listed]]]
"""Lists a page of records by their state, first offset and reason, as they are at a time in ms."""


class _Candidate(NamedTuple):
    """A record that fits a selection, apart from its state."""

    offset: int
    key: bytes | None = None
    letter: Listed | None = None


@dataclass(slots=True)
class _Index:
    hashes: KeyHashes = field(default_factory=KeyHashes)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Selections:
    """Keeps the indexes of keys from one selection to the next."""

    def __init__(self, dispatchers: Dispatchers, clock: Clock) -> None:
        self._dispatchers = dispatchers
        self._clock = clock
        self._indexes: WeakKeyDictionary[object, dict[str, _Index]] = WeakKeyDictionary()
        """By leadership and group, with the most recently used last."""

    async def find(
        self, group: str, partition: Partition, selection: Selection, list_page: ListPage
    ) -> AsyncGenerator[Selected]:
        """Yield the selected messages: by offset if the selection has keys, and otherwise by state first."""
        _, leader = partition.leading()
        table = await self._dispatchers.view(group, *partition.key, leader.epoch_start)
        search = self._search(group, partition, table, selection, list_page)
        async with aclosing(search.selected(self._clock.now_ms())) as found:
            async for each in found:
                yield each

    async def change(
        self,
        group: str,
        partition: Partition,
        selection: Selection,
        list_page: ListPage,
        action: Action,
    ) -> int:
        """Change the selected messages, and return how many. Durable when this returns."""
        dispatcher = self._dispatchers.of(group, *partition.key)
        async with ReceiptCall(dispatcher) as call:
            table = await call.wait_for_table()
            table.advance(table.log_start, partition.stable_bounds().high_watermark)
            search = self._search(group, partition, table, selection, list_page)
            if action != "purge":
                waiting = [it.listed.offset async for it in search.selected(self._clock.now_ms())]
                return await self._end_waits(call, table, waiting, action)
            await search.prepare()
            with table.records.suspended():
                offsets = {it.listed.offset async for it in search.selected(self._clock.now_ms())}
                ranges = [Range(*it) for it in ranges_of(sorted(offsets)[: selection.limit])]
                count = 0
                # The oldest go last. If the call fails, they still hold back what is left of their keys.
                for end in range(len(ranges), 0, -TOGETHER):
                    part: Sequence[Range] = ranges[max(0, end - TOGETHER) : end]
                    if State.DEAD in selection.states:
                        part = without_redriven(table, part)
                    count += await self._purge(call, table, partition, part)
            return count

    async def _purge(
        self, call: ReceiptCall, table: LeaseTable, partition: Partition, ranges: Sequence[Range]
    ) -> int:
        now = self._clock.monotonic()
        change(table, call.caller, ranges, (), now, count_hidden=hidden_offset_counter(partition))
        answers = await call.answers(is_urgent=True)
        answer = answers.pop()
        assert isinstance(answer, Changed), "it was a change"
        return answer.settled

    async def _end_waits(self, call: ReceiptCall, table: LeaseTable, offsets: list[int], how: Action) -> int:
        total = 0
        while offsets:
            part, offsets = offsets[:TOGETHER], offsets[TOGETHER:]
            if how == "skip":
                count, unstored = skip_failed(table, part)
            else:
                count, unstored = retry_now(table, part, self._clock.now_ms(), only_failed=False)
            total += count
            offsets += unstored
            await call.wait_until_stored(table)
        return total

    def _search(
        self, group: str, partition: Partition, table: LeaseTable, selection: Selection, list_page: ListPage
    ) -> _Search:
        indexes = self._indexes.setdefault(partition.leading()[1], {})
        index = indexes[group] = indexes.pop(group, _Index())
        if len(indexes) > SEARCHES_MAX:
            del indexes[next(iter(indexes))]
        return _Search(table, PacedLog(partition), index, selection, list_page, self._clock.now_ms())


@dataclass(slots=True)
class _Search:
    """One search. It first finds the records that fit, which may need the disk, and then their states."""

    table: LeaseTable
    log: PacedLog
    index: _Index
    selection: Selection
    list_page: ListPage
    began_ms: int
    candidates: list[list[_Candidate]] | None = None

    @property
    def _needs_records(self) -> bool:
        return bool(self.selection.keys or self.selection.dead_letters_of)

    async def prepare(self) -> None:
        """Do all reading now, so that `selected` needs no disk."""
        if self._needs_records:
            self.candidates = [part async for part in self._candidates()]

    async def selected(self, now_ms: int) -> AsyncGenerator[Selected]:
        selection = self.selection
        if not (self._needs_records or selection.only_blocking):
            async for state, page in self._pages(selection.reason, now_ms):
                for listed in page:
                    yield Selected(state, listed)
            return
        moment = Moment(self.table, now_ms)
        async for part in self._candidates():
            for found in [moment.of(*candidate) for candidate in part]:
                is_wanted = found.state in selection.states and selection.reason in found.listed.reason
                if is_wanted and has_wait(selection, found):
                    yield found

    async def _pages(self, reason: str, now_ms: int) -> AsyncIterator[tuple[State, list[Listed]]]:
        for state in map(State, self.selection.states):
            start, end = self.selection.start, self.selection.end
            while start < end:
                page = await self.list_page(state, start, reason, now_ms)
                yield state, [listed for listed in page if listed.offset < end]
                start = page[-1].offset + 1 if page else end

    async def _candidates(self) -> AsyncIterator[list[_Candidate]]:
        for prepared in self.candidates or ():
            await asyncio.sleep(0)
            yield prepared
        if self.candidates is not None:
            return
        try:
            async for offsets in self._offsets():
                for at in range(0, len(offsets), TOGETHER):
                    await asyncio.sleep(0)
                    yield await self._fitting(offsets[at : at + TOGETHER])
        except OffsetOutOfRange:
            raise BrokerNotReady(reason="retention has removed messages during the search") from None

    async def _offsets(self) -> AsyncIterator[list[int]]:
        """Yield ascending parts of the offsets that may be selected."""
        if self.selection.keys:
            yield await self._offsets_of_keys(self.selection.keys)
        elif self.selection.only_blocking:
            for part in blocking_offsets(
                self.table, Range(self.selection.start, self.selection.end), self.began_ms
            ):
                await asyncio.sleep(0)
                yield part
        else:
            async for _, page in self._pages("", self.began_ms):
                yield [listed.offset for listed in page]

    async def _offsets_of_keys(self, keys: Collection[bytes]) -> list[int]:
        """An ordered queue knows the keys of its unsettled records, up to some offset."""
        table, start = self.table, self.selection.start
        end = min(self.selection.end, table.high_watermark)
        known: Iterable[int] = ()
        known_end = 0
        if table.has_letters and State.SETTLED not in self.selection.states:
            known_end = table.records.known_end
            # A message whose dead letter is being written has left its key's window.
            dying = table.letters.offsets() if State.DEAD in self.selection.states else []
            known = chain(dying, *(table.records.offsets_of(order_key(key)) for key in keys))
        offsets = [at for at in known if start <= at < min(end, known_end)]
        async with self.index.lock:
            unknown = Range(max(start, known_end, self.log.records.start), end)
            async for part in self.log.paced(self.index.hashes.offsets_of(keys, unknown, self.log.records)):
                offsets += part
        return sorted(set(offsets))

    async def _fitting(self, offsets: list[int]) -> list[_Candidate]:
        selection, table = self.selection, self.table
        if not self._needs_records:
            return [*map(_Candidate, offsets)]
        if State.SETTLED not in selection.states and table.has_letters:  # spare their reads
            open_parts = (table.progress.cover_unsettled(*part) for part in ranges_of(offsets))
            offsets = [at for parts in open_parts for part in parts for at in range(*part)]
        return [
            _Candidate(
                message.offset, message.key, failure_in(message) if selection.dead_letters_of else None
            )
            async for message in self._read(offsets)
            if has_record(selection, message, table, self.began_ms)
        ]

    async def _read(self, offsets: list[int]) -> AsyncIterator[Message]:
        """Yield the records at these ascending offsets, without their values."""
        done = 0
        while done < len(offsets):
            are_close = done + 1 < len(offsets) and offsets[done + 1] - offsets[done] < TOGETHER // 10
            batches = await self.log.read(offsets[done], READ_BYTES if are_close else 1)
            if not batches:
                return
            for batch in batches:
                wanted = offsets[done : bisect_left(offsets, batch.header.next_offset, done)]
                done += len(wanted)
                if not (wanted and has_records(batch)):
                    continue
                _, keys, headers, timestamps, stored = decode_batch(batch)
                for offset in wanted:
                    at = bisect_left(stored, offset)
                    if at < len(stored) and stored[at] == offset:
                        key = keys[at] if keys else None
                        own_headers = headers[at] if headers else NO_HEADERS
                        yield Record(*self.log.records.name, offset, timestamps[at], key, None, own_headers)
