"""Knows which partitions are down, so that a backup goes on without them (rule 25)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from millpond._core.backoff import Deadline
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import is_transient
from millpond.wire.errors import MillpondError
from millpond.wire.records.record import TopicPartition

SHORT_SECONDS: Final = 3.0
"""The timeout of a call that may need a partition which is down. The backup has already waited once."""


class Outage:
    """Tracks the partitions that are down during a backup.

    A partition counts as down if it has no leader when a call has failed at its deadline. It stays so for the
    rest of the backup, which therefore waits once, and not for each partition.
    """

    def __init__(self, connection: Connection) -> None:
        self.down: Final[set[TopicPartition]] = set()
        self._connection = connection

    def note_error(self, error: MillpondError) -> None:
        """After a transient error, mark all partitions without a live leader as down."""
        if not is_transient(error):
            return
        view = self._connection.view
        for name, topic in view.topics.items():
            for number in range(len(topic.partitions)):
                leader = view.leader(name, number)
                if leader is None or leader.state == "fenced":
                    self.down.add(TopicPartition(name, number))

    def affects(self, topic: str) -> bool:
        """Whether a partition of this topic is down."""
        return any(key.topic == topic for key in self.down)

    def deadline(self, topic: str) -> Deadline:
        """Return the deadline for a call that needs some partition of this topic."""
        short = min(SHORT_SECONDS, self._connection.timeout)
        return self._connection.deadline(short if self.affects(topic) else None)

    @contextmanager
    def tolerated(self, *needed: TopicPartition | str) -> Iterator[None]:
        """Suppress a transient error of the block if a partition or topic that it needs is down."""
        try:
            yield
        except MillpondError as error:
            self.note_error(error)
            is_down = (self.affects(each) if isinstance(each, str) else each in self.down for each in needed)
            if not is_transient(error) or not any(is_down):
                raise
