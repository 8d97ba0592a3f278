"""Numbers the logs that producers write to, and opens them. A log's number is called its *place*.

The partitions, which have the messages of normal priority, are the places from 0 on. Each other priority has
one log, as do scheduled messages. These are created for their first message.

The numbers must never change, because they are stored: in the spool, and in the progress of workers.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from millpond.embedded.partition import Partition
from millpond.wire.companions import PRIORITIES, companion
from millpond_broker.storage.log import LogOptions

TOPIC: Final = "queue"
"""The `topic` of records of normal priority."""
PARTITIONS_MAX: Final = 1024
"""Each partition keeps a file open, and this is the usual limit of open files per process."""
SCHEDULED: Final = 9_999
"""The place of scheduled messages."""
LETTERS: Final = 9_998
"""The place under which a group's progress in the log of dead letters is stored. Workers lease redriven
letters from that log.
"""
_PRIORITY_AT: Final = {10_000 + index: name for index, name in enumerate(PRIORITIES) if name != "normal"}
_TOPICS: Final = {place: companion(TOPIC, name) for place, name in _PRIORITY_AT.items()} | {
    SCHEDULED: "__scheduled"
}
_SCHEDULED_SEGMENT_BYTES: Final = 1 << 20


def place_of(priority: str) -> int | None:
    """The number of the log for a priority, or None for "normal", whose messages are in the partitions."""
    return next((place for place, name in _PRIORITY_AT.items() if name == priority), None)


def place_of_record(topic: str, partition: int) -> int | None:
    """The number of the log that has a record. None if no queue has such a topic."""
    if topic == TOPIC:
        return partition
    return next((place for place in _PRIORITY_AT if (_TOPICS[place], 0) == (topic, partition)), None)


def priority_at(place: int) -> str:
    """The priority of the messages in the log with this number."""
    return _PRIORITY_AT.get(place, "normal")


class Places:
    """The logs of a queue by place. Those of priorities and schedules are created on demand. Thread-safe."""

    def __init__(
        self,
        partitions: Sequence[Partition],
        options: LogOptions,
        *,
        open_log: Callable[[str, LogOptions], Partition],
        exists: Callable[[str], bool],
    ) -> None:
        """`options` are those of the partitions."""
        self.partitions: Final = partitions
        self.messages: Mapping[int, Partition] = dict(enumerate(partitions))
        """The logs that workers take from, by place. Replaced, never mutated, so any thread can iterate."""
        self.scheduled: Partition | None = None
        self._options = replace(options, compaction=None)
        self._open_log = open_log
        self._lock = threading.Lock()
        for place, topic in _TOPICS.items():
            if exists(topic):
                self.at(place)

    def at(self, place: int) -> Partition:
        """Return the log with this number, creating it if needed. Raises the errors of `Log.open`."""
        if (found := self.messages.get(place)) is not None:
            return found
        with self._lock:
            if place == SCHEDULED:
                if self.scheduled is None:
                    options = LogOptions(segment_bytes=_SCHEDULED_SEGMENT_BYTES)
                    self.scheduled = self._open_log(_TOPICS[place], options)
                return self.scheduled
            if place not in self.messages:
                self.messages = {**self.messages, place: self._open_log(_TOPICS[place], self._options)}
            return self.messages[place]
