"""Holds a new partition back until its reader has finished the ancestors up to their cuts (rule 87).

An ancestor that the consumer reads itself is finished once its records were handed out, and is unfinished
again after a seek or a rewind. One that another member of the group reads is finished once that member has
committed it. A consumer without a group ignores the ancestors that it does not read.

`millpond.consumer` calls `update` whenever the program asks for records. `_transport.consumer.parents` finds
out what takes a request.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from millpond._core.cluster_view import ClusterView
from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.member import Partition
from millpond._core.consumer.reader import RecordReader
from millpond.wire.growths import ancestors
from millpond.wire.records.record import TopicPartition


class Wait(NamedTuple):
    """A cursor, and an ancestor of its partition."""

    child: Cursor
    key: TopicPartition
    cut: int

    @property
    def partition(self) -> Partition:
        """The ancestor's topic id and number."""
        return self.child.topic_id, self.key.partition


def waits_of(cursors: Iterable[Cursor], view: ClusterView) -> list[Wait]:
    """Return all ancestors of these cursors, finished or not."""
    return [
        Wait(cursor, TopicPartition(topic.name, partition), cut)
        for cursor in cursors
        if (topic := view.topics.get(cursor.key.topic)) is not None and topic.topic_id == cursor.topic_id
        for partition, cut in ancestors(topic.growths, cursor.key.partition)
        if cut
    ]


class Parents:
    """Decides which cursors of a consumer wait for an ancestor."""

    def __init__(self, fetcher: Fetcher, reader: RecordReader[Any, Any]) -> None:
        self.unfinished: list[Wait] = []
        self.group_stop: Callable[[Partition], int | None] | None = None
        """Only in a group: returns the offset at which this member would stop in a partition."""
        self.committed: set[Wait] = set()
        """The waits that have ended because the group has committed the ancestor."""
        self.log_ends: dict[Partition, int] = {}
        """The ends of logs that have lost records before their cuts."""
        self._fetcher = fetcher
        self._reader = reader
        self._view: ClusterView | None = None
        self._moves = -1

    def update(self, view: ClusterView) -> bool:
        """Hold back and release cursors. Returns whether any has changed."""
        if view is not self._view or self._fetcher.moves != self._moves:
            cursors = list(self._fetcher.cursors.values())
            waits = waits_of(cursors, view)
            self.committed &= {wait for wait in waits if wait.key not in self._fetcher.cursors}
        elif waits := self.unfinished:
            cursors = list({wait.child: None for wait in waits})
        else:
            return False
        self.unfinished = [wait for wait in waits if not self._is_finished(wait)]
        held = {wait.child for wait in self.unfinished}
        changed = [cursor for cursor in cursors if cursor.is_held != (cursor in held)]
        for child in changed:
            if not child.is_held:  # what was fetched has to come again, after the ancestor's records
                was_paused = child.paused
                self._reader.pause(child)
                child.paused = was_paused
            child.is_held = not child.is_held
        self._view, self._moves = view, self._fetcher.moves
        return bool(changed)

    def end_of(self, wait: Wait) -> int:
        """Return the offset up to which the ancestor has to be read."""
        if (parent := self._fetcher.cursors.get(wait.key)) is not None:
            stop = parent.stop_at
        else:
            stop = 0 if self.group_stop is None else self.group_stop(wait.partition)
        return min(wait.cut, self.log_ends.get(wait.partition, wait.cut), wait.cut if stop is None else stop)

    @property
    def awaits_program(self) -> bool:
        """Whether a partition waits for an ancestor's records that are all fetched, but not handed out."""
        cursors = self._fetcher.cursors
        return any(
            wait.key in cursors and cursors[wait.key].fetch_offset >= self.end_of(wait)
            for wait in self.unfinished
        )

    def _is_finished(self, wait: Wait) -> bool:
        if (parent := self._fetcher.cursors.get(wait.key)) is not None:
            return self._reader.handed_out_to(parent) >= self.end_of(wait)
        return wait in self.committed or not self.end_of(wait)
