"""Waits for a key, or creates one, in the caller's own thread on a lent socket (rule N6).

Both can simply be repeated, so without a clear answer their caller takes the usual way.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from millpond._core.cluster_view import TopicView
from millpond._streams.lending import WAIT_SECONDS, Exchange, LentSocket, LentSockets
from millpond._transport.connection import Connection
from millpond._transport.producer.pipeline import new_producer_id
from millpond.v1 import keys_pb2 as pb
from millpond.wire.keys import ABSENT, ROUNDS_MAX

_parse_response: Final[Any] = pb.KeyResponse.FromString


class KeySocket(LentSocket):
    """A lent socket of a stream for keys, with the numbering of its writes (rule K4)."""

    writer_id = 0
    round = ROUNDS_MAX


class KeyRoute(NamedTuple):
    """A key, and the socket to its leader."""

    connection: Connection
    sockets: LentSockets[KeySocket]
    lent: KeySocket
    broker: int
    topic: TopicView
    partition: int
    key: bytes


def take_route(
    connection: Connection, sockets: LentSockets[KeySocket], topic: str, key: bytes
) -> KeyRoute | None:
    """Borrow the socket to a key's leader, or return None. Raises as `Connection.check_open`."""
    connection.check_open()
    if (view := connection.view.topics.get(topic)) is None:
        return None
    partition = view.key_placer(key, len(view.partitions))
    broker = view.partitions[partition].leader
    if broker is None or (lent := sockets.take(broker)) is None:
        return None
    lent.last_id += 1
    return KeyRoute(connection, sockets, lent, broker, view, partition, key)


class _LoneCall(Exchange):
    """One call about a key. After `run`, call `finish`."""

    def __init__(self, route: KeyRoute, request: pb.KeyRequest, seconds: float) -> None:
        self._route = route
        self._result: pb.KeyResult | None = None
        super().__init__(route.lent, request.SerializeToString(), seconds)

    def _take(self, message: memoryview) -> None:
        for result in _parse_response(message).results:
            if result.id == self._lent.last_id:
                self._result = result
                self.is_answered = True

    def _is_awaited(self) -> bool:
        route = self._route
        return route.connection.is_led_by(route.topic, route.partition, route.broker)

    def _give_back(self) -> None:
        self._route.sockets.give_back(self._route.broker, self._route.lent)


class LoneRead(_LoneCall):
    """Waits until a key exists."""

    def __init__(self, route: KeyRoute, seconds: float) -> None:
        request = pb.KeyRequest()
        reads = request.reads.add(
            topic_id=route.topic.topic_id, partition=route.partition, first_id=route.lent.last_id
        )
        reads.reads.add(key=route.key, unless_version=ABSENT)
        super().__init__(route, request, seconds)

    def _conclude(self) -> bool:
        """A key may take long. But a socket on which not even a ping was answered is given up."""
        lent = self._lent
        if self.is_answered:
            return True
        if lent.is_answer_due:
            return False
        lent.is_answer_due = True
        lent.send(pb.KeyRequest(cancel=[lent.last_id], ping=True).SerializeToString())
        return True

    def finish(self) -> tuple[bytes, int] | None:
        """Return the key's value and version, if they have come."""
        self._give_back()
        result = self._result
        if result is None or result.outcome != pb.KEY_OUTCOME_READ or result.version == ABSENT:
            return None
        return result.value, result.version


class LoneCreation(_LoneCall):
    """Writes a key if it is absent."""

    def __init__(self, route: KeyRoute, value: bytes, ttl_ms: int) -> None:
        lent = route.lent
        lent.round += 1
        if lent.round >= ROUNDS_MAX:
            lent.writer_id = new_producer_id()
            lent.round = 0
        request = pb.KeyRequest()
        writes = request.writes.add(
            topic_id=route.topic.topic_id,
            partition=route.partition,
            first_id=lent.last_id,
            writer_id=lent.writer_id,
            round=lent.round,
        )
        writes.writes.add(key=route.key, value=value, if_version=ABSENT, ttl_ms=ttl_ms)
        super().__init__(route, request, WAIT_SECONDS)

    def _conclude(self) -> bool:
        if self._result is not None and self._result.outcome == pb.KEY_OUTCOME_FAILED:
            self._route.lent.round = ROUNDS_MAX  # this round may not have ended, so its writer does
        return self.is_answered

    def finish(self) -> bool:
        """Return whether the key is known to be written."""
        self._give_back()
        return self._result is not None and self._result.outcome == pb.KEY_OUTCOME_WRITTEN
