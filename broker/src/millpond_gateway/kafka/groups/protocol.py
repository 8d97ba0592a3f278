"""The parts of Kafka's consumer protocol that a gateway needs: subscriptions and assignments.

Kafka's clients pass these through the coordinator as opaque bytes. All consumers begin those bytes with the
structures `ConsumerProtocolSubscription` and `ConsumerProtocolAssignment`. Groups of other programs, such as
the workers of Kafka Connect, use other formats.

Kafka's brokers pass these bytes on unchecked, so clients are careless with the version number in them:
kafka-go, KafkaJS 1 and Faust name a later version than their fields have. So the decoders here go by the
fields that are present.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar

from millpond import TopicPartition

CONSUMER: Final = "consumer"
"""The type of groups that read topics."""

T = TypeVar("T")

_INT16: Final = struct.Struct(">h")
_INT32: Final = struct.Struct(">i")
_TOPIC: Final = re.compile(r"[a-zA-Z0-9._-]{1,249}")


class Subscription(NamedTuple):
    """A consumer's subscribed topics, and the partitions that it still owns."""

    topics: frozenset[str] = frozenset()
    owned: frozenset[TopicPartition] = frozenset()
    """The partitions that the consumer keeps reading during a rebalance. Most consumers keep none."""


class _Reader:
    """Reads Kafka's primitive types. Raises ValueError if the data ends too early."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def _take(self, size: int) -> bytes:
        end = self._at + size
        if size < 0 or end > len(self._data):
            raise ValueError("it ends too early")
        self._at, taken = end, self._data[self._at : end]
        return taken

    def int16(self) -> int:
        return int(_INT16.unpack(self._take(2))[0])

    def int32(self) -> int:
        return int(_INT32.unpack(self._take(4))[0])

    def text(self) -> str:
        return self._take(self.int16()).decode()

    def topic(self) -> str:
        if not _TOPIC.fullmatch(name := self.text()):
            raise ValueError("no topic has such a name")
        return name

    def rest(self) -> bytes:
        return self._data[self._at :]

    def bytes(self) -> bytes | None:
        size = self.int32()
        return None if size < 0 else self._take(size)

    def array(self, read: Callable[[], T]) -> list[T]:
        return [read() for _ in range(self.int32())]  # a count that is too high fails at the end of the data

    def partitions(self) -> list[TopicPartition]:
        topics = self.array(lambda: (self.topic(), self.array(self.int32)))
        return [TopicPartition(topic, number) for topic, numbers in topics for number in numbers]


def decode_subscription(metadata: bytes) -> Subscription:
    """Decode a consumer's subscription as far as it can be read."""
    found = Subscription()
    reader = _Reader(metadata)
    with suppress(ValueError):
        version = reader.int16()
        found = Subscription(frozenset(reader.array(reader.text)))
        reader.bytes()
        if version >= 1:
            found = found._replace(owned=frozenset(reader.partitions()))
    return found


def is_same_subscription(one: bytes, other: bytes) -> bool:
    """Whether two encoded subscriptions ask for the same topics. Subscriptions that cannot be decoded count
    as the same only if their bytes are equal.
    """
    topics = decode_subscription(one).topics
    return one == other or (bool(topics) and topics == decode_subscription(other).topics)


def decode_assignment(assignment: bytes) -> frozenset[TopicPartition]:
    """Decode a consumer's assignment. Returns no partitions if that fails."""
    try:
        reader = _Reader(assignment)
        reader.int16()
        return frozenset(reader.partitions())
    except ValueError:
        return frozenset()


def restrict_assignment(assignment: bytes, allowed: Collection[TopicPartition]) -> bytes:
    """Return an encoded assignment without the partitions that are not `allowed`. All other bytes stay."""
    try:
        reader = _Reader(assignment)
        version, partitions = reader.int16(), reader.partitions()
    except ValueError:
        return assignment
    left = [partition for partition in partitions if partition in allowed]
    return assignment if left == partitions else _encode_partitions(left, version) + reader.rest()


def encode_assignment(
    partitions: Iterable[TopicPartition], user_data: bytes | None = None, version: int = 0
) -> bytes:
    """Encode partitions as a `ConsumerProtocolAssignment`."""
    tail = _INT32.pack(-1) if user_data is None else _INT32.pack(len(user_data)) + user_data
    return _encode_partitions(partitions, version) + tail


def _encode_partitions(partitions: Iterable[TopicPartition], version: int) -> bytes:
    by_topic: dict[str, list[int]] = {}
    for topic, number in partitions:
        by_topic.setdefault(topic, []).append(number)
    topics = (_encode_topic(topic, numbers) for topic, numbers in by_topic.items())
    return b"".join((_INT16.pack(version), _INT32.pack(len(by_topic)), *topics))


def _encode_topic(name: str, numbers: Collection[int]) -> bytes:
    text = name.encode()
    return b"".join((_INT16.pack(len(text)), text, _INT32.pack(len(numbers)), *map(_INT32.pack, numbers)))


def restrict_assignments(
    assignments: Mapping[str, bytes], allowed: Collection[TopicPartition]
) -> tuple[dict[str, bytes], frozenset[TopicPartition]]:
    """Remove the partitions that are not `allowed` from all assignments, and return those partitions too."""
    withheld = {
        partition
        for assignment in assignments.values()
        for partition in decode_assignment(assignment)
        if partition not in allowed
    }
    return {member: restrict_assignment(each, allowed) for member, each in assignments.items()}, frozenset(
        withheld
    )
