"""Says of which topics a topic is a copy, and where those copies ended (rule M6).

A standby's topic and a restored one have the offsets of their *origin*, but another id and other leader
epochs. So they get a `Lineage`, by which a position that a caller has kept can be carried over. It is JSON,
cut into the topic's notes `note.origin.0`, `note.origin.1` and so on.

The mirror and a restore write it, and the gateways read it.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count, takewhile
from typing import Any, Final, NamedTuple

ORIGIN_NOTE: Final = "note.origin."
EARLIER_NOTE: Final = "note.earlier"
"""The note in which brokers keep a topic's earlier settings (rule 81). The limits of notes do not apply."""
NOTES_MAX: Final = 64
"""The most notes that brokers allow a topic."""
NOTE_LENGTH_MAX: Final = 256
"""The longest key and the longest text of a note, in characters."""
ORIGIN_NOTES_MAX: Final = 48
"""The other notes stay free for people and tools."""
ORIGINS_MAX: Final = 8
"""How many moves a position outlasts. Each client gets the notes of all topics with the metadata."""
MARK_MIN: Final = 1 << 32
"""The marks of topics begin here, so that none can be taken for a leader epoch."""


class Origin(NamedTuple):
    """A topic from which records have come, directly or through other copies."""

    mark: int
    ends: tuple[int, ...] = ()
    """For each of its partitions, the offset up to which the copy has its records."""


class Lineage(NamedTuple):
    """The origins of a topic, the latest first."""

    origins: tuple[Origin, ...] = ()
    copy: int | None = None
    """The mark of the topic itself, since tools copy notes to other topics. None while it is being filled."""
    epochs: tuple[int | None, ...] = ()
    """For each partition, the copy's leader epoch in which it was complete."""

    @property
    def is_complete(self) -> bool:
        """Whether the origins have their ends."""
        return self.copy is not None

    def origin(self, mark: int) -> Origin | None:
        return next((origin for origin in self.origins if origin.mark == mark), None)


def topic_mark_of(topic_id: bytes) -> int:
    """Return the number that stands for a topic in positions: a checksum of its id."""
    return MARK_MIN + zlib.crc32(topic_id)


def lineage_of(topic_id: bytes, config: Mapping[str, str]) -> Lineage:
    """Read a topic's lineage. It is empty if the notes are missing, damaged, or those of another topic."""
    keys = takewhile(config.__contains__, (f"{ORIGIN_NOTE}{number}" for number in count()))
    with suppress(ValueError, TypeError, KeyError, RecursionError):  # people can edit notes
        lineage = _decode("".join(config[key] for key in keys))
        if lineage.copy in (None, topic_mark_of(topic_id)):
            return lineage
    return Lineage()


def _decode(text: str) -> Lineage:
    values = json.loads(text)
    origins = tuple(Origin(_number(mark), tuple(map(_number, ends))) for mark, ends in values["origins"])
    epochs = tuple(None if epoch is None else _number(epoch) for epoch in values["epochs"])
    return Lineage(origins, values["copy"], epochs)


def _number(value: object) -> int:
    if not isinstance(value, int) or value < 0:
        raise ValueError(value)
    return value


def request_for_copy(origin_id: bytes, request: Mapping[str, Any]) -> dict[str, Any]:
    """Turn the request that describes a topic into the one for its copy, which is still to be filled."""
    config = request.get("config", {})
    marks = [topic_mark_of(origin_id), *(origin.mark for origin in lineage_of(origin_id, config).origins)]
    notes = _notes_of(Lineage(tuple(map(Origin, marks))), config)
    return {**request, "config": _without_lineage(config) | notes}


def notes_of_complete_copy(
    origin_id: bytes,
    origin_config: Mapping[str, str],
    *,
    copy_id: bytes,
    ends: Sequence[int],
    epochs: Sequence[int | None],
) -> dict[str, str]:
    """Return the notes for a copy whose logs end at `ends`, in these leader epochs. Returns none if the topic
    has no room even for its latest origin.
    """
    latest = Origin(topic_mark_of(origin_id), tuple(ends))
    earlier = [
        Origin(origin.mark, tuple(map(min, origin.ends, ends)))
        for origin in lineage_of(origin_id, origin_config).origins
    ]
    return _notes_of(Lineage((latest, *earlier), topic_mark_of(copy_id), tuple(epochs)), origin_config)


def _without_lineage(config: Mapping[str, str]) -> dict[str, str]:
    return {key: text for key, text in config.items() if not key.startswith(ORIGIN_NOTE)}


def _notes_of(lineage: Lineage, config: Mapping[str, str]) -> dict[str, str]:
    """Encode a lineage with as many of its latest origins as fit beside the other notes in `config`."""
    other_notes = sum(key.startswith("note.") for key in _without_lineage(config).keys() - {EARLIER_NOTE})
    room = min(ORIGIN_NOTES_MAX, NOTES_MAX - other_notes) * NOTE_LENGTH_MAX
    for kept in range(min(len(lineage.origins), ORIGINS_MAX), 0, -1):
        text = json.dumps(lineage._replace(origins=lineage.origins[:kept])._asdict(), separators=(",", ":"))
        if len(text) <= room:
            pieces = (text[at : at + NOTE_LENGTH_MAX] for at in range(0, len(text), NOTE_LENGTH_MAX))
            return {f"{ORIGIN_NOTE}{number}": piece for number, piece in enumerate(pieces)}
    return {}


def is_managed_setting(key: str) -> bool:
    """Whether brokers, their tools or the Kafka gateway set this setting of topics."""
    is_state = key in ("has_grown", "restoring", EARLIER_NOTE)
    return is_state or key.startswith(("note.kafka.", ORIGIN_NOTE))
