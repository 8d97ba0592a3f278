"""The topics that make up a queue: the topic itself, those of other priorities, and the dead letters."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from millpond._core.cluster_view import TopicView
from millpond.wire.companions import DEAD_LETTERS, PRIORITIES, companion, companion_id
from millpond.wire.record import Record, TopicPartition

DEAD: Final = "millpond-dead-"
"""What the headers of dead letters begin with."""


class DeadLetter(NamedTuple):
    """What a dead letter says of itself."""

    group: str
    id: str
    """That of the message it was."""
    attempts: int
    reason: str


def lanes(topic: str, known: Mapping[str, TopicView]) -> list[str]:
    """The topics that messages of a queue are in, the most urgent ones first."""
    names = [companion(topic, priority) for priority in PRIORITIES]
    return [name for name in names if name == topic or _belongs(name, topic, known)]


def dead_letters(topic: str, known: Mapping[str, TopicView]) -> list[str]:
    """The topics of their dead letters."""
    names = [(lane + DEAD_LETTERS, lane) for lane in lanes(topic, known)]
    return [name for name, lane in names if _belongs(name, lane, known)]


def owner_of(name: str, known: Mapping[str, TopicView]) -> str:
    """The topic that this one belongs to: for messages of another priority, or for dead letters. Any other
    topic belongs to itself.
    """
    owner, _, kind = name.rpartition(".")
    if owner in known and (kind in PRIORITIES or f".{kind}" == DEAD_LETTERS) and _belongs(name, owner, known):
        return owner_of(owner, known)
    return name


def _belongs(name: str, owner: str, known: Mapping[str, TopicView]) -> bool:
    topic_id = known[name].topic_id if name in known else b""
    return companion_id(topic_id, known[owner].topic_id) == topic_id


def dead_letter(record: Record[bytes | None, bytes | None], prefix: str = "") -> DeadLetter | None:
    """Read the headers of a dead letter. None: this is another record. The names in it lose the `prefix` of
    the client's tenant.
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
    """The partition and offset in the id of a message. None: it is not such an id."""
    topic, _, rest = message_id.rpartition("-")
    topic, _, partition = topic.rpartition("-")
    if not (topic and partition.isdecimal() and rest.isdecimal()):
        return None
    return TopicPartition(topic, int(partition)), int(rest)
