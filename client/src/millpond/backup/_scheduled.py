"""Reads the scheduled messages of a moment, as far as they have changed since an earlier one (rule 60).

A partition of `__scheduled` whose log has not grown is not read. In another, the leader skips the ranges of
offsets whose messages are as they were, and the earlier pages of those ranges are used again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container
from typing import NamedTuple

from millpond._core.backup.snapshot import LogStamp, Page, Piece, ScheduledCopy, Snapshot
from millpond._transport.backup import calls
from millpond._transport.connection.connection import Connection
from millpond.backup._concurrency import run_bounded
from millpond.backup._scope import Scope
from millpond.wire.records.record import TopicPartition
from millpond.wire.schedules import PARTITIONS, SCHEDULED_TOPIC


class _Copy(NamedTuple):
    """The copy of one partition, with a piece for each of its pages."""

    described: ScheduledCopy
    pieces: tuple[Piece, ...]


class Scheduled(NamedTuple):
    """The scheduled messages of a moment. There is a piece for each page of the `copies`, in their order."""

    pieces: tuple[Piece, ...] = ()
    copies: tuple[ScheduledCopy, ...] = ()

    @property
    def messages(self) -> int:
        """How many there are."""
        return sum(page.messages for copy in self.copies for page in copy.pages)


class ScheduledReader:
    """Passes new pages to `add_page`. Each `read` continues from the one before it."""

    def __init__(
        self, connection: Connection, scope: Scope, add_page: Callable[[bytes, int], Awaitable[Piece]]
    ) -> None:
        self._connection = connection
        self._scope = scope
        self._add_page = add_page
        self._copies: dict[int, _Copy] = {}

    def continue_from(self, snapshot: Snapshot, files: Container[str]) -> None:
        """Use the pages of an earlier snapshot of this cluster, if they are in the intact `files`."""
        copies = snapshot.stamps.scheduled
        if sum(len(copy.pages) for copy in copies) != len(snapshot.scheduled):
            return
        at = 0
        for copy in copies:
            pieces = snapshot.scheduled[at : at + len(copy.pages)]
            at += len(pieces)
            if all(piece.file in files for piece in pieces):
                self._copies[copy.partition] = _Copy(copy, pieces)

    async def read(self) -> Scheduled:
        """Return the messages of the scope's topics. Partitions that are down are noted in the scope."""
        if SCHEDULED_TOPIC not in self._connection.view.topics:
            return Scheduled()
        outage = self._scope.outage
        # The stamps come first, so that a change during the reading counts as one after it.
        stamps = (
            {} if self._scope.stopped else await calls.read_stamps(self._connection, outage, SCHEDULED_TOPIC)
        )
        topic_ids = {topic.id.hex() for topic in self._scope.topics.values()}

        async def read_partition(number: int) -> None:
            key = TopicPartition(SCHEDULED_TOPIC, number)
            if key not in outage.down:
                with outage.tolerated(key):
                    self._copies[number] = await self._read_partition(number, stamps.get(number), topic_ids)
                    return
            self._copies.pop(number, None)
            self._scope.missing_texts.add(
                f"{SCHEDULED_TOPIC}-{number} has no leader: its scheduled messages are missing"
            )

        await run_bounded(read_partition, range(PARTITIONS), PARTITIONS)
        copies = [self._copies[number] for number in sorted(self._copies)]
        pieces = tuple(piece for copy in copies for piece in copy.pieces)
        return Scheduled(pieces, tuple(copy.described for copy in copies))

    def _earlier(self, number: int, stamp: LogStamp | None, topic_ids: set[str]) -> _Copy | None:
        """Return the last copy of a partition, if it has the same history of the log and the same topics."""
        copy = self._copies.get(number)
        if copy is None or stamp is None or copy.described.stamp is None:
            return None
        before = copy.described.stamp
        has_only_grown = before.leadership == stamp.leadership and before.end <= stamp.end
        has_same_topics = topic_ids.issuperset(copy.described.topics)
        lacks_no_topic = topic_ids.isdisjoint(copy.described.other_topics)
        return copy if has_only_grown and has_same_topics and lacks_no_topic else None

    async def _read_partition(self, number: int, stamp: LogStamp | None, topic_ids: set[str]) -> _Copy:
        earlier = self._earlier(number, stamp, topic_ids)
        if earlier is not None and earlier.described.stamp == stamp:
            return earlier
        if earlier is None:
            earlier = _Copy(ScheduledCopy(number), ())
        since = earlier.described.stamp.end if earlier.described.stamp else 0
        unused = [*zip(earlier.described.pages, earlier.pieces, strict=True)][::-1]
        found: list[tuple[Page, Piece]] = []
        seen = {*earlier.described.topics, *earlier.described.other_topics}
        offset = None
        while True:
            answer = await calls.read_scheduled(self._connection, number, offset, since)
            while unused and unused[-1][0].offset < answer.offset:
                page, piece = unused.pop()
                if page.offset >= answer.unchanged_from:
                    found.append((page, piece))
            seen |= {each.message.topic_id.hex() for each in answer.messages}
            messages = [each for each in answer.messages if each.message.topic_id.hex() in topic_ids]
            if messages:
                piece = await self._add_page(calls.page_of(messages), number)
                found.append((Page(answer.offset, len(messages)), piece))
            if not answer.HasField("next_offset"):
                break
            offset = answer.next_offset
        described = ScheduledCopy(
            partition=number,
            stamp=stamp,
            pages=tuple(page for page, _ in found),
            topics=tuple(sorted(seen & topic_ids)),
            other_topics=tuple(sorted(seen - topic_ids)),
        )
        return _Copy(described, tuple(piece for _, piece in found))
