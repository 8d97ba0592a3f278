"""Reads or writes one key in the caller's own thread, on a pooled socket (rule N6).

A read can simply be repeated. A write without a clear answer goes to the router together with its round, so
that the leader is asked what became of it (rule K4).

`keys.py` fills the pool.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from millpond._core.cluster_view import TopicView
from millpond._core.tables.keys.router import LostRound
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.socket_pool import WAIT_SECONDS, Exchange, PooledSocket, SocketPool
from millpond._transport.producer.pipeline import new_producer_id
from millpond.v1 import keys_pb2 as pb
from millpond.wire.errors import Outcome
from millpond.wire.keys import ROUNDS_MAX, KeyOutcome, KeyResult, KeyWrite
from millpond.wire.needs import NEED_CODES

_parse_response: Final[Any] = pb.KeyResponse.FromString


class KeySocket(PooledSocket):
    """A pooled socket of a stream for keys, with the numbering of its writes (rule K4)."""

    writer_id = 0
    round = ROUNDS_MAX
    """The number of the latest round. It starts at ROUNDS_MAX, so that the first write draws a writer id."""


class KeyRoute(NamedTuple):
    """A key, and the socket to its leader."""

    connection: Connection
    sockets: SocketPool[KeySocket]
    socket: KeySocket
    broker: int
    topic: TopicView
    partition: int
    key: bytes


def check_out_route(
    connection: Connection, sockets: SocketPool[KeySocket], topic: str, key: bytes
) -> KeyRoute | None:
    """Check out the socket to a key's leader, or return None. Raises as `Connection.check_open`."""
    connection.check_open()
    if (view := connection.view.topics.get(topic)) is None:
        return None
    partition = view.key_placer(key, len(view.partitions))
    broker = view.partitions[partition].leader
    if broker is None or (pooled := sockets.check_out(broker)) is None:
        return None
    pooled.last_id += 1
    return KeyRoute(connection, sockets, pooled, broker, view, partition, key)


class _FastKeyCall(Exchange):
    """One call about a key. After `run`, call `finish`, which checks the socket in."""

    def __init__(self, route: KeyRoute, request: pb.KeyRequest, seconds: float) -> None:
        self._route = route
        self._result: pb.KeyResult | None = None
        super().__init__(route.socket, request.SerializeToString(), seconds)

    def _take(self, message: memoryview) -> None:
        for result in _parse_response(message).results:
            if result.id == self._pooled.last_id:
                self._result = result
                self.is_answered = True

    def _is_awaited(self) -> bool:
        route = self._route
        return route.connection.is_led_by(route.topic, route.partition, route.broker)

    def _check_in(self) -> None:
        self._route.sockets.check_in(self._route.broker, self._route.socket)


class FastRead(_FastKeyCall):
    """Reads a key: at once, or as soon as it has another version than `unless_version`, if that is given."""

    def __init__(self, route: KeyRoute, unless_version: int | None, seconds: float) -> None:
        request = pb.KeyRequest()
        reads = request.reads.add(
            topic_id=route.topic.topic_id, partition=route.partition, first_id=route.socket.last_id
        )
        reads.reads.add(key=route.key, unless_version=unless_version)
        super().__init__(route, request, seconds)

    def _conclude(self) -> bool:
        """Cancel an unanswered read, and return whether the socket can be kept.

        A key may take long to change, so no answer is no fault. But the cancellation carries a ping, and a
        socket that has sent nothing since the previous such ping is given up.
        """
        pooled = self._pooled
        if self.is_answered:
            return True
        if pooled.is_answer_due:
            return False
        pooled.is_answer_due = True
        pooled.send(pb.KeyRequest(cancel=[pooled.last_id], ping=True).SerializeToString())
        return True

    def finish(self) -> KeyResult | None:
        """Check the socket in, and return what was read. None: the caller has to take the normal path."""
        self._check_in()
        result = self._result
        if result is None or result.outcome != pb.KEY_OUTCOME_READ:
            return None
        return KeyResult(0, KeyOutcome.READ, result.version, result.expires_ms, result.value)


class FastWrite(_FastKeyCall):
    """Writes a key, in a round of its own. If it `is_in_doubt`, the router has to adopt its `round`."""

    def __init__(self, route: KeyRoute, write: KeyWrite, seconds: float = WAIT_SECONDS) -> None:
        pooled = route.socket
        pooled.round += 1
        if pooled.round >= ROUNDS_MAX:
            pooled.writer_id = new_producer_id()
            pooled.round = 0
        self.round: Final = LostRound(route.topic.topic_id, route.partition, pooled.writer_id, pooled.round)
        request = pb.KeyRequest()
        writes = request.writes.add(
            topic_id=route.topic.topic_id,
            partition=route.partition,
            first_id=pooled.last_id,
            writer_id=pooled.writer_id,
            round=pooled.round,
        )
        writes.writes.add(
            key=write.key,
            value=write.value,
            if_version=write.if_version,
            ttl_ms=write.ttl_ms,
            need=NEED_CODES[write.need],
        )
        super().__init__(route, request, seconds)

    @property
    def is_in_doubt(self) -> bool:
        """Whether the write may have happened without an answer that says so."""
        if (result := self._result) is None:
            return True
        return result.outcome == pb.KEY_OUTCOME_FAILED and error_of(result.error).outcome is Outcome.UNKNOWN

    def _conclude(self) -> bool:
        return not self.is_in_doubt

    def finish(self) -> int | None:
        """Check the socket in, and return the key's new version. None: the key is not known to be written."""
        self._check_in()
        result = self._result
        return result.version if result is not None and result.outcome == pb.KEY_OUTCOME_WRITTEN else None
