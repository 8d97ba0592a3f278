"""Encodes the read positions that callers keep and send back: the ids of server-sent events, for
`routes.streaming`, and a group member's `done`, for `members`. It also carries positions over from the topic
that a standby or a restore has copied (rule M6), for those and for `routes.browsing`.

Each offset has its leader epoch beside it, since a log that loses records gives their offsets to new ones
(rule 3). Both formats name a partition twice: first with the epoch, then with the offset. Callers
may have stored ids with the offset alone, which stay valid.

Both also have their topic's *mark*, a checksum of its id, which tells it from others of the same name. The id
of an event begins by naming its first partition once more, with the mark. For example,
`0:5312096274,0:2,0:17` is offset 17 of partition 0, in leader epoch 2. A `done` has the mark among the
epochs, under a partition for which it has no offset. Once a group has been reset, the epochs also have the
*reset mark* with which each partition was read (rule G13), under `RESET_MARKS_FROM` plus its number.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgspec

import millpond
from millpond import Consumer, TopicPartition
from millpond.errors import InvalidRequest
from millpond.gateways import (
    MARK_MIN,
    PRIORITIES,
    TopicView,
    lineage_of,
    position_epoch,
    topic_mark_of,
    view_of,
)
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.pages import Offsets, decode_opaque, flatten_offsets
from millpond_gateway.http.readers import AnyRecord

DIGITS_MAX: Final = 18
"""Numbers of this length fit into 64 bits."""
PRIORITY_STEP: Final = 10_000
"""An event id numbers the partitions of each priority topic from a multiple of this. No topic has more."""
RESET_MARKS_FROM: Final = 100_000


class Position(NamedTuple):
    """The next offset in a partition, and the leader epoch that belongs to it, if that is known."""

    offset: int
    epoch: int | None = None

    def covers(self, other: Position) -> bool:
        """Whether a reader at this position has certainly reached `other`.

        Its offset must be at least as high, and its epoch not earlier. A later epoch alone proves nothing,
        since every record of a poll gets the last epoch of that poll.
        """
        is_earlier = self.epoch is not None and other.epoch is not None and self.epoch < other.epoch
        return self.offset >= other.offset and not is_earlier


class EventId(NamedTuple):
    """Where a stream stands."""

    topic_mark: int | None
    """The mark of the stream's topic. None in the ids of older gateways."""
    positions: dict[int, Position]
    """The position in each partition, by its `stream_number`."""
    priority_marks: Mapping[int, int] = MappingProxyType({})
    """The mark of each priority topic, by the `stream_number` of its partition 0."""


class Done(NamedTuple):
    """What a member of a group has processed."""

    topic_marks: dict[str, int]
    """The mark of each topic. Older gateways leave them out."""
    positions: dict[TopicPartition, Position]
    reset_marks: Mapping[TopicPartition, int] = MappingProxyType({})
    """By partition, a checksum of the group's latest reset when it was read, if there was one."""


class Carrier(NamedTuple):
    """Carries the positions that a caller has kept into a topic as it is now (rule M6)."""

    copied_ends: Mapping[int, Position] | None
    """By partition, where the topic's copy of the caller's topic has ended. None: they are the same topic."""

    @property
    def is_unrelated(self) -> bool:
        """Whether the topic has nothing of the caller's, as after it was deleted and created again."""
        return self.copied_ends == {}

    def carry(self, partition: int, position: Position) -> Position:
        """Return the position before which the caller has had every record of this topic."""
        if self.copied_ends is None:
            return position
        end = self.copied_ends.get(partition, Position(0))
        return Position(min(position.offset, end.offset), end.epoch)


def carrier_into(topic: TopicView, topic_mark: int | None) -> Carrier:
    """Return the carrier for positions that have this mark. Those without a mark fit any topic.

    Raises Refusal while the topic is still being filled from theirs, since nobody knows where that will end.
    """
    if topic_mark is None or topic_mark == topic_mark_of(topic.topic_id):
        return Carrier(None)
    lineage = lineage_of(topic.topic_id, topic.config)
    origin = lineage.origin(topic_mark)
    if origin is None:
        return Carrier({})
    if not lineage.is_complete:
        reason = f"{topic.name!r} is a copy; this position counts once it is promoted or restored"
        raise Refusal(503, "BROKER_NOT_READY", reason)
    return Carrier(dict(enumerate(map(Position, origin.ends, lineage.epochs))))


class PolledRecord(NamedTuple):
    """A record, and the position after it."""

    record: AnyRecord
    after: Position

    @property
    def key(self) -> TopicPartition:
        """The record's partition."""
        return TopicPartition(self.record.topic, self.record.partition)


def position_of(consumer: Consumer[Any, Any], key: TopicPartition) -> Position:
    """Return where a consumer is in a partition that it reads."""
    return Position(consumer.position(*key), position_epoch(consumer, key))


async def poll_with_positions(consumer: Consumer[Any, Any], limit: int, wait_s: float) -> list[PolledRecord]:
    """Poll a consumer, and return each record with the position after it."""
    before = {key: position_epoch(consumer, key) for key in consumer.assignment}
    records = await consumer.poll(limit, timeout=wait_s)
    after = {key: position_of(consumer, key) for key in consumer.assignment}
    return with_positions(records, before, after)


def with_positions(
    records: list[AnyRecord],
    epochs_before: Mapping[TopicPartition, int | None],
    positions_after: Mapping[TopicPartition, Position],
) -> list[PolledRecord]:
    """Pair each record of one poll with the position after it.

    Records do not carry their leader epochs, so each gets the consumer's epoch after the poll. The exception
    is a record after which the offsets went back, because the log lost records. It gets the epoch from before
    the poll, as do the partition's records before it. An epoch that is too early is safe: at worst, records
    are read again.
    """
    following = dict(positions_after)
    found = []
    for record in reversed(records):
        key = TopicPartition(record.topic, record.partition)
        later = following.get(key)
        is_continued = later is not None and record.offset < later.offset
        epoch = later.epoch if later is not None and is_continued else epochs_before.get(key)
        following[key] = Position(record.offset, epoch)
        found.append(PolledRecord(record, Position(record.offset + 1, epoch)))
    return found[::-1]


def leader_epoch_of(client: millpond.Client, key: TopicPartition) -> int:
    """Return a partition's latest leader epoch that the client has heard of, or -1."""
    topic = view_of(client).topics.get(key.topic)
    if topic is None or key.partition >= len(topic.partitions):
        return -1
    return topic.partitions[key.partition].leader_epoch


def stream_number(topic: str, key: TopicPartition) -> int:
    """Return the number by which a stream of `topic` names one of its partitions, or one of a priority."""
    if key.topic == topic:
        return key.partition
    priority = key.topic.removesuffix(".dlq").rpartition(".")[2]
    return (1 + list[str](PRIORITIES).index(priority)) * PRIORITY_STEP + key.partition


class EventIdWriter:
    """Keeps the id of a stream's latest event. It encodes only what changes, since every event has an id, and
    every id has all partitions.
    """

    def __init__(self, topic_mark: int | None) -> None:
        self._topic_mark = topic_mark
        self._positions: dict[int, Position] = {}
        self._priority_marks: dict[int, int] = {}
        self._entries: dict[int, bytes] = {}
        """The encoded `_positions`."""
        self._marks: bytes | None = None
        """The encoded marks, or None if they have changed."""

    def move(self, number: int, position: Position) -> None:
        """Set the position of the partition with this `stream_number`."""
        if number not in self._positions:
            self._marks = None
        self._positions[number] = position
        offset, epoch = position
        epoch_entry = b"" if epoch is None else b"%d:%d," % (number, epoch)
        self._entries[number] = b"%s%d:%d" % (epoch_entry, number, offset)

    def mark_priority(self, first_number: int, mark: int) -> None:
        """Set the mark of a priority topic, by the `stream_number` of its partition 0."""
        if self._priority_marks.get(first_number) != mark:
            self._priority_marks[first_number] = mark
            self._marks = None
        if first_number not in self._positions:
            self.move(first_number, Position(0))

    def snapshot(self) -> EventId:
        """Return where the stream stands now."""
        return EventId(self._topic_mark, dict(self._positions), dict(self._priority_marks))

    def encode(self) -> bytes:
        """Return the id."""
        if self._marks is None:
            marks = list(self._priority_marks.items())
            if self._topic_mark is not None:
                marks.append((min(self._positions), self._topic_mark))
            self._marks = b"".join(b"%d:%d," % each for each in marks)
        return self._marks + b",".join(self._entries.values())


def parse_event_id(text: str) -> EventId:
    """Parse a Last-Event-ID, which may be empty. Raises InvalidRequest."""
    numbers: dict[int, list[int]] = {}
    for each in text.split(",") if text else ():
        partition, _, number = each.partition(":")
        if not all(part.isdecimal() and len(part) <= DIGITS_MAX for part in (partition, number)):
            raise InvalidRequest(reason="Last-Event-ID must be an id of this stream")
        numbers.setdefault(int(partition), []).append(int(number))
    topic_mark = None
    positions = {}
    priority_marks = {}
    for index, (*before_offset, offset) in numbers.items():
        has_mark = bool(before_offset) and before_offset[0] >= MARK_MIN
        if has_mark and index >= PRIORITY_STEP:
            priority_marks[index] = before_offset.pop(0)
        elif has_mark:
            topic_mark = before_offset.pop(0)
        epoch = before_offset[-1] if before_offset else None
        positions[index] = Position(offset, epoch)
    return EventId(topic_mark, positions, priority_marks)


def encode_done(done: Done) -> str:
    """Encode the text with which a member commits these positions."""
    epochs: Offsets = {}
    offsets: Offsets = {}
    for (topic, partition), (offset, epoch) in done.positions.items():
        offsets.setdefault(topic, {})[partition] = offset
        if epoch is not None:
            epochs.setdefault(topic, {})[partition] = epoch
    if not offsets:
        return ""
    for (
        topic,
        partition,
    ), reset_mark in done.reset_marks.items():  # older gateways take the last for the topic's
        epochs.setdefault(topic, {})[RESET_MARKS_FROM + partition] = reset_mark
    for topic, topic_mark in done.topic_marks.items():
        unused_partition = max(offsets[topic]) + 1
        epochs.setdefault(topic, {})[unused_partition] = topic_mark
    # One JSON object that names each topic twice: the epochs, then the offsets. Parsers keep the last.
    members = (msgspec.json.encode(each)[1:-1] for each in (epochs, offsets) if each)
    return base64.urlsafe_b64encode(b"{%s}" % b",".join(members)).decode("ascii").rstrip("=")


def decode_done(done: str) -> Done:
    """Decode a `done`. Raises InvalidRequest."""
    try:
        offsets = flatten_offsets(decode_opaque(done, Offsets))
        # Parse it again as a list of pairs, which keeps the topics' first entries, with the epochs.
        members = json.loads(base64.urlsafe_b64decode(done + "=" * (-len(done) % 4)), object_pairs_hook=list)
    except ValueError:
        raise InvalidRequest(reason="done: must be the text that came with the messages") from None
    names = {topic for topic, _ in members}
    epochs = {
        TopicPartition(topic, int(partition)): epoch
        for topic, partitions in members[: len(members) - len(names)]
        for partition, epoch in partitions
    }
    reset_marks = {
        key: mark
        for key in offsets
        if (mark := epochs.pop(TopicPartition(key.topic, RESET_MARKS_FROM + key.partition), 0))
    }
    topic_marks = {key.topic: number for key, number in epochs.items() if key not in offsets}
    positions = {key: Position(offset, epochs.get(key)) for key, offset in offsets.items()}
    return Done(topic_marks, positions, reset_marks)
