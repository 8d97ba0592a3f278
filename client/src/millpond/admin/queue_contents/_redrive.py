"""Redrives dead letters. In an ordered queue their messages run again in their own topic, where each takes
its key's turn (rule Q10). A letter whose message cannot do that borrows the key instead (rule Q28).
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.queue_topics import revived
from millpond._transport.admin import selections
from millpond._transport.admin import work as calls
from millpond.admin.queue_contents._search import QueueSearch, Stored
from millpond.wire.companions import DEAD_LETTERS, EXPIRES
from millpond.wire.jobs import is_queue_of_app
from millpond.wire.ranges import ranges_of
from millpond.wire.records.record import TopicPartition
from millpond.wire.selections import Selection

LETTERS: Final = 1000
"""How many dead letters are read at a time, together with their messages."""
BORROWERS: Final = 200
"""The brokers' limit on the dead letters that borrow their keys in one request."""


class _Letter(NamedTuple):
    """A dead letter of an ordered queue."""

    seen: calls.Seen
    key: bytes
    message: tuple[TopicPartition, int] | None
    """Where its message is, if that can run again."""


class QueueRedrive(QueueSearch):
    async def _redrive(
        self, group: str, seen: Iterable[calls.Seen], deadline: Deadline, *, reorders_keys: bool
    ) -> int:
        """Return how many of these dead letters were redriven."""
        connection = self._connection
        by_partition = defaultdict[TopicPartition, list[calls.Seen]](list)
        for letter in seen:
            by_partition[letter.key].append(letter)
        in_place: list[calls.Seen] = []
        ordered: list[_Letter] = []
        for key, letters in by_partition.items():
            source = key.topic.removesuffix(DEAD_LETTERS)
            ttl_ms = None if source == key.topic else await self._ttl_if_ordered(source, group, deadline)
            if ttl_ms is None:
                in_place += letters
                continue
            dead = await self._still_dead(group, key, letters, deadline)
            for at in range(0, len(dead), LETTERS):
                page = {letter.offset: letter for letter in dead[at : at + LETTERS]}
                records = await self._read_records(key, list(page), deadline)
                runnable = await self._runnable_messages(records, ttl_ms, deadline)
                ordered += [
                    _Letter(page[it.offset], it.key or b"", runnable.get(it.offset)) for it in records
                ]
        # Letters that borrow their keys run first, so all earlier letters have to do the same.
        ends = (end for end, it in enumerate(ordered, 1) if it.message is None and not reorders_keys)
        borrowers = max(ends, default=0)
        count = await self._redrive_with_keys(group, ordered[:borrowers], deadline)
        in_turn: list[calls.Seen] = []
        messages = defaultdict[TopicPartition, list[int]](list)
        for letter, _, message in ordered[borrowers:]:
            (in_place if message is None else in_turn).append(letter)
            if message is not None:
                messages[message[0]].append(message[1])
        # A dead letter is discarded only once its message is reopened, so a failure in between loses nothing.
        # The leader remembers what it has reopened, so a repetition doubles nothing.
        ranges = {key: ranges_of(offsets) for key, offsets in messages.items()}
        await calls.change(connection, group, ranges, deadline, reopen=True, replaces_letters=True)
        count += await calls.change_seen(
            connection, group, in_turn, deadline, reopen=False, spares_redriven=True
        )
        return count + await calls.change_seen(connection, group, in_place, deadline, reopen=True)

    async def _redrive_with_keys(self, group: str, letters: Sequence[_Letter], deadline: Deadline) -> int:
        count = 0
        for at in range(0, len(letters), BORROWERS):
            page = letters[at : at + BORROWERS]
            seen, keys = [it.seen for it in page], sorted({it.key for it in page})
            count += await calls.change_seen(
                self._connection, group, seen, deadline, reopen=True, borrowed_keys=keys
            )
        return count

    async def _ttl_if_ordered(self, topic: str, group: str, deadline: Deadline) -> float | None:
        """Return a queue's time to live, or None if it has no order."""
        if is_queue_of_app(topic) or topic not in self._connection.view.topics:
            return None
        ends = dict.fromkeys(self._partitions_of([topic]), 0)
        described = (await calls.describe(self._connection, group, ends, deadline)).values()
        return next((it.ttl_ms or math.inf for it in described if it.ordered), None)

    def _has_moved(self, place: TopicPartition, key: bytes | None) -> bool:
        """Whether the newer messages of a key go to another partition, since its topic has grown."""
        topic = self._connection.view.topics[place.topic]
        if key is None or topic.config.get("has_grown") != "true":
            return False
        return topic.partition_for(key) != place.partition

    async def _still_dead(
        self, group: str, key: TopicPartition, letters: Sequence[calls.Seen], deadline: Deadline
    ) -> list[calls.Seen]:
        offsets = {letter.offset: letter for letter in letters}
        span = Selection(["dead"], min(offsets), max(offsets) + 1, dead_letters_of=group)
        listed = await selections.list_selected(self._connection, group, {key: span}, deadline)
        return [offsets[it.offset] for it in listed[key] if it.offset in offsets]

    async def _runnable_messages(
        self, letters: Sequence[Stored], ttl_ms: float, deadline: Deadline
    ) -> dict[int, tuple[TopicPartition, int]]:
        """Return the places of the messages that can take their keys' turns, by their dead letters'
        offsets.
        """
        copies = {letter.offset: revived(letter) for letter in letters}
        offsets = defaultdict[TopicPartition, set[int]](set)
        for copy in copies.values():
            offsets[TopicPartition(copy.topic, copy.partition)].add(copy.offset)
        now_ms = 1000 * time.time()
        stored = {
            (*key, message.offset, message.key, message.value)
            for key, of_partition in offsets.items()
            for message in await self._read_records(key, sorted(of_partition), deadline)
            if _expires_ms(message, ttl_ms) > now_ms and not self._has_moved(key, message.key)
        }
        return {
            at: (TopicPartition(*it[:2]), it.offset)
            for at, it in copies.items()
            if (*it[:3], it.key, it.value) in stored
        }


def _expires_ms(message: Stored, ttl_ms: float) -> float:
    own = message.headers.get(EXPIRES, b"")
    return min(message.timestamp + ttl_ms, int(own) if own.isdigit() else math.inf)
