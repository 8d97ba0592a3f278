"""Finds the topics that make up a queue: its own, its priority topics, and their dead-letter topics. It also
reads the headers of dead letters.

`known` is always the client's view of the topics. `wire/companions.py` defines the names and ids.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, TypeVar

from millpond._core.cluster_view import TopicView
from millpond.wire.companions import (
    DEAD,
    DEAD_LETTERS,
    EXPIRES,
    PRIORITIES,
    REPLY_TO,
    REQUEST_ID,
    companion,
    companion_id,
    no_priorities_if_compacted,
)
from millpond.wire.errors import InvalidRequest
from millpond.wire.records.record import Headers, Record, TopicPartition, mark_steering

K = TypeVar("K")
V = TypeVar("V")


class DeadLetter(NamedTuple):
    """The facts in a dead letter's headers."""

    group: str
    id: str
    """The id of the original message."""
    attempts: int
    reason: str


def tiers(topic: str, known: Mapping[str, TopicView]) -> list[str]:
    """The topics that hold a queue's messages, the most urgent first."""
    names = [companion(topic, priority) for priority in PRIORITIES]
    return [name for name in names if name == topic or _is_companion_of(name, topic, known)]


def with_priorities(topic: str, known: Mapping[str, TopicView]) -> list[str]:
    """The topics that a reader of this name gets: for `TOPIC.dlq`, the dead letters of all priorities."""
    others = (_priority_topic_of(topic, priority, known) for priority in PRIORITIES if priority != "normal")
    return [topic, *(name for name in others if name in known)]


def dead_letters(topic: str, known: Mapping[str, TopicView]) -> list[str]:
    """The existing dead-letter topics of a queue, of all priorities."""
    return dead_letters_of(tiers(topic, known), known)


def related_topics(topic: str, known: Mapping[str, TopicView]) -> list[str]:
    """A topic's priority and dead-letter topics; for `TOPIC.dlq`, its priorities' dead-letter topics."""
    if topic.endswith(DEAD_LETTERS):
        names = with_priorities(topic, known)
    else:
        names = [*tiers(topic, known), *dead_letters(topic, known)]
    return [name for name in names if name != topic]


def topics_of(topics: Sequence[str], priority: str, known: Mapping[str, TopicView]) -> list[str]:
    """The existing topics with this priority, in the order of `topics`."""
    if priority == "normal":
        return [name for name in dict.fromkeys(topics) if name in known]
    names = (_priority_topic_of(topic, priority, known) for topic in topics)
    return [name for name in names if name in known and name not in topics]


def _priority_topic_of(topic: str, priority: str, known: Mapping[str, TopicView]) -> str:
    """Return `emails.low` for `emails`, and `emails.low.dlq` for `emails.dlq`. Empty if there is none."""
    stem = topic.removesuffix(DEAD_LETTERS)
    name = companion(stem, priority)
    return name + topic.removeprefix(stem) if _is_companion_of(name, stem, known) else ""


def dead_letters_of(topics: Iterable[str], known: Mapping[str, TopicView]) -> list[str]:
    """The existing dead-letter topics of these topics, whoever created them (rule Q8)."""
    return [name for topic in topics if (name := topic + DEAD_LETTERS) in known]


def check_priority_topic(name: str, owner: str, known: Mapping[str, TopicView]) -> None:
    """Raise InvalidRequest if `owner` is compacted, or if an unrelated topic has the name of its priority
    topic (rule Q8).
    """
    if owner in known and known[owner].compacted:
        raise InvalidRequest(reason=no_priorities_if_compacted(owner))
    if name in known and owner in known and not _is_companion_of(name, owner, known):
        raise InvalidRequest(
            reason=f"{name!r} was created as a topic of its own, so that no worker of {owner!r} would get the"
            " message; delete it, and the first message of this priority creates the right one"
        )


def owner_of(name: str, known: Mapping[str, TopicView]) -> str:
    """Return the queue's main topic for a priority or dead-letter topic, and `name` for any other."""
    owner, _, kind = name.rpartition(".")
    if (
        owner in known
        and (kind in PRIORITIES or f".{kind}" == DEAD_LETTERS)
        and _is_companion_of(name, owner, known)
    ):
        return owner_of(owner, known)
    return name


def _is_companion_of(name: str, owner: str, known: Mapping[str, TopicView]) -> bool:
    if name not in known or owner not in known:
        return False
    return companion_id(known[name].topic_id, known[owner].topic_id) == known[name].topic_id


def revived(letter: Record[K, V]) -> Record[K, V]:
    """Turn a dead letter back into its message (rule Q10), without its expiry and reply headers."""
    headers = letter.headers
    partition = headers.get(f"{DEAD}partition", b"")
    offset = headers.get(f"{DEAD}offset", b"")
    if not (partition.isdigit() and offset.isdigit()):
        return letter
    kept = tuple(item for item in headers.multi_items() if item[0] not in (EXPIRES, REPLY_TO, REQUEST_ID))
    topic = letter.topic.removesuffix(DEAD_LETTERS)
    return Record(topic, int(partition), int(offset), *letter[3:6], mark_steering(Headers.from_items(kept)))


def dead_letter(record: Record[bytes | None, bytes | None], prefix: str = "") -> DeadLetter | None:
    """Read the headers of a dead letter; None for any other record. The tenant's `prefix` is removed from the
    names.
    """
    found = {
        name.removeprefix(DEAD): value.decode(errors="replace")
        for name, value in record.headers.multi_items()
        if name.startswith(DEAD)
    }
    if not found.keys() >= {"group", "topic", "partition", "offset"}:
        return None
    attempts = found.get("attempts", "")
    return DeadLetter(
        found["group"].removeprefix(prefix),
        "-".join((found["topic"].removeprefix(prefix), found["partition"], found["offset"])),
        int(attempts) if attempts.isdecimal() else 0,
        found.get("reason", ""),
    )


def place_of(message_id: str) -> tuple[TopicPartition, int] | None:
    """Return the partition and offset in a message's id, `topic-partition-offset`. None for any
    other text.
    """
    topic, _, rest = message_id.rpartition("-")
    topic, _, partition = topic.rpartition("-")
    if not (topic and partition.isdecimal() and rest.isdecimal()):
        return None
    return TopicPartition(topic, int(partition)), int(rest)
