"""Fetch sessions (KIP-227): a client names its partitions once, and from then on only those that change. Its
answers include only the partitions that have something new. This module does no I/O.

A session lives as long as its connection. A client that comes back on another connection is told that its
session is not found, and begins a new one. `fetch` is the only caller.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from kio.schema.errors import ErrorCode

NONE: Final = 0
"""The id of no session."""
FIRST = 0
LAST = -1
"""Epochs with which a client begins a session, and ends one."""
ID_MAX: Final = (1 << 31) - 1
PARTITIONS_MAX: Final = 200_000
"""If a session grows beyond this many partitions, the client has to start a new one."""


class PartitionKey(NamedTuple):
    """A partition as a client names it: with the name or the id of its topic."""

    topic: Any
    partition: int


class SessionError(Exception):
    """The client has to begin a new session."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code: Final = code


def requested_partitions(topics: Iterable[Any]) -> dict[PartitionKey, Any]:
    """Return the partition entries of a Fetch request, by topic and partition."""
    return {
        PartitionKey(_topic_of(topic), part.partition): part for topic in topics for part in topic.partitions
    }


def _topic_of(topic: Any) -> Any:
    return topic.topic_id if hasattr(topic, "topic_id") else topic.topic


class KafkaFetchSession:
    """One fetch session: its partitions, and the offsets last sent for each."""

    def __init__(self, partitions: dict[PartitionKey, Any]) -> None:
        self.id: Final = 1 + secrets.randbelow(ID_MAX)
        self.epoch = 1
        """The epoch that the next request must have."""
        self.partitions = partitions
        self._told: dict[PartitionKey, tuple[int, object]] = {}
        """The log start and the ends that were last sent for each partition."""

    def forget(self, place: PartitionKey) -> None:
        """Remove a partition. If the client adds it again, the next response includes it."""
        self.partitions.pop(place, None)
        self._told.pop(place, None)

    def should_include(self, place: PartitionKey, start: int, end: object, *, has_more: bool) -> bool:
        """Record a partition's offsets, and return whether the response has to include it. `has_more`: there
        are records, or an error.
        """
        if has_more:
            # Move the partition to the end, so that each partition has its turn when not all fit into one
            # answer.
            self.partitions[place] = self.partitions.pop(place)
        was = self._told.get(place)
        self._told[place] = start, end
        return has_more or was != (start, end)


class Sessions:
    """Holds the fetch session of one connection, which has at most one."""

    def __init__(self, _caller: object) -> None:
        self._session: KafkaFetchSession | None = None

    def apply_request(self, request: Any) -> KafkaFetchSession | None:
        """Apply a request's changes to its session, and return the session, or None if the request uses none.

        Raises SessionError.
        """
        session_id = getattr(request, "session_id", NONE)
        epoch = getattr(request, "session_epoch", LAST)
        if epoch in (FIRST, LAST):
            self._session = None if epoch == LAST else KafkaFetchSession(requested_partitions(request.topics))
            return self._session
        session = self._session
        if session is None or session.id != session_id:
            raise SessionError(ErrorCode.fetch_session_id_not_found)
        if session.epoch != epoch:
            raise SessionError(ErrorCode.invalid_fetch_session_epoch)
        session.epoch = 1 if epoch == ID_MAX else epoch + 1
        for topic in request.forgotten_topics_data:
            for number in topic.partitions:
                session.forget(PartitionKey(_topic_of(topic), number))
        session.partitions |= requested_partitions(request.topics)
        if len(session.partitions) > PARTITIONS_MAX:
            self._session = None
            raise SessionError(ErrorCode.fetch_session_id_not_found)
        return session
