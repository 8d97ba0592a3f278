"""The fast path of a producer: sends one record from its caller's own thread, on a pooled socket (rule N6).

Each pooled socket has a producer id of its own. A record without a clear answer is *in doubt*: the sender
adopts it together with that id and its sequence number. So only the sender retries, and no record is written
twice.

Nothing here takes the pipeline's lock, and an interrupt may come at any line, so the order of statements
matters. The caller of `fast_send` must pass a record in doubt to `Pipeline.adopt`.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

from millpond._core.cluster_view import TopicView
from millpond._core.producer.accumulator import Partitioner, Preferred, Record
from millpond._core.producer.batch import Ack, Columns, Position
from millpond._core.producer.partition_queue import SEQUENCE_MODULUS
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.socket_pool import VALUE_BYTES_MAX, WAIT_SECONDS, Exchange, PooledSocket
from millpond.v1 import produce_pb2
from millpond.wire.errors import Outcome, OutOfOrderSequence, ProducerFenced
from millpond.wire.needs import NEED_CODES
from millpond.wire.records.batch import Producer, pack_batch

if TYPE_CHECKING:
    from millpond._transport.producer.topic import BoundTopic

HAND_OVER_SECONDS: Final = 2 * WAIT_SECONDS
"""How long a flush waits for a `FastSend`. A send that has neither an outcome nor been adopted by then was
abandoned by its caller.
"""

_parse_response: Final[Any] = produce_pb2.ProduceResponse.FromString


class ProduceSocket(PooledSocket):
    """A pooled socket of a produce stream, with the numbering of its batches."""

    producer_id = 0
    """The id under which this socket's batches are numbered. 0: the next send draws a new id."""
    sequences: dict[tuple[bytes, int], int]
    """The next sequence number, by topic id and partition."""


def fast_send(
    topic: BoundTopic[Any, Any], record: Record, asked: int | Partitioner | None
) -> FastSend | None:
    """Prepare to send a record on the fast path, or return None if it must take the normal path.

    `asked` is the record's `partition=` argument. Raises as `TopicIntake.add`.
    """
    pipeline, view = topic.pipeline, topic.view
    accumulator = pipeline.accumulator
    # Only the sender records leader epochs, so a producer that keeps `acked_in` has no fast path.
    is_allowed = topic._has_fast_path and topic._is_current and pipeline.sender.acked_in is None
    if accumulator.unsettled or not is_allowed:
        return None
    if callable(asked) and type(asked) is not Preferred:  # a program's partitioner runs under the lock
        return None
    pipeline.check()
    value, key, headers, _ = record
    if topic.measure(value, key, headers) > VALUE_BYTES_MAX:
        return None
    placed = topic.partition_of(value, key, asked)
    partition = topic._partition_in_turn() if placed is None else placed
    # The event loop may have applied new metadata since `view` was read. The partition was then chosen from
    # another view.
    is_view_replaced = topic.view is not view
    if is_view_replaced or not accumulator.is_quiet(view, partition):
        return None
    broker = view.partitions[partition].leader
    if broker is None or (pooled := pipeline.socket_pool.check_out(broker)) is None:
        return None
    is_hashed = key is not None and topic.hashes_keys(asked)
    fast = FastSend(topic, view, partition, broker, pooled, record=record, is_hashed=is_hashed)
    # The producer was closed after `check`, so its last flush may not have seen this send. Nothing is written
    # yet: return the socket.
    if pipeline.closed:
        fast.is_in_doubt = False
        fast.finish()
        return None
    if placed is None:
        topic._end_turn()
    return fast


class FastSend(Exchange):
    """One record on a pooled socket. After `run`, call `finish`."""

    def __init__(
        self,
        topic: BoundTopic[Any, Any],
        view: TopicView,
        partition: int,
        broker: int,
        pooled: ProduceSocket,
        *,
        record: Record,
        is_hashed: bool,
    ) -> None:
        if not pooled.producer_id:
            pooled.sequences = {}
            pooled.producer_id = topic.pipeline.sender.new_producer_id()
        value, key, headers, timestamp = record
        self.view: Final = view
        self.partition: Final = partition
        self.is_hashed: Final = is_hashed
        self.position: Final = Position(
            pooled.producer_id, pooled.sequences.get((view.topic_id, partition), 0)
        )
        self.timestamp: Final = time.time_ns() // 1_000_000 if timestamp is None else timestamp
        self.columns: Final = Columns(
            (value,), None if key is None else (key,), (headers,) if headers else None, self.timestamp
        )
        self.is_in_doubt = True
        """Whether the record may be in the log without an acknowledgement. The sender must then adopt it."""
        self._pipeline = topic.pipeline
        self._broker = broker
        self._socket = pooled
        self._offset: int | None = None
        pooled.last_id += 1
        super().__init__(pooled, self._encode_request(), WAIT_SECONDS)
        # From here on, a flush waits for this send.
        self._pipeline.fast_sends[broker] = self._began

    def leave(self) -> None:
        """Stop holding up flushes, because the record has its outcome or the sender adopts it."""
        # The entry may already belong to a later send to the same broker.
        if self._pipeline.fast_sends.get(self._broker) == self._began:
            self._pipeline.fast_sends.pop(self._broker, None)

    def _encode_request(self) -> bytes:
        producer = Producer(self.position.producer_id, 0, self.position.sequence)
        codec = self._pipeline.sender.options.codec
        request = produce_pb2.ProduceRequest()
        request.acks = self._pipeline.acks_code
        request.need = NEED_CODES[self._pipeline.sender.options.need]
        item = request.batches.add()
        item.id = self._socket.last_id
        item.topic_id = self.view.topic_id
        item.partition = self.partition
        item.placed_by = len(self.view.partitions)
        if self.is_hashed:
            item.key_writer = produce_pb2.KEY_WRITER_SDK
        item.batch = pack_batch(self.columns, codec, producer)
        return request.SerializeToString()

    def _take(self, message: memoryview) -> None:
        response = _parse_response(message)
        if response.throttled_ms:
            self._pipeline.sender.throttled_ms += response.throttled_ms
        for result in response.results:
            if result.id != self._socket.last_id:
                continue
            if result.HasField("error"):
                error = error_of(result.error)
                # Brokers check the numbering before the append, so a misnumbered batch was not written. The
                # socket's next send starts over under a new producer id.
                is_misnumbered = isinstance(error, OutOfOrderSequence | ProducerFenced)
                if is_misnumbered:
                    self._socket.producer_id = 0
                self.is_in_doubt = error.outcome is Outcome.UNKNOWN and not is_misnumbered
            else:
                self._offset = result.base_offset
                self.is_in_doubt = False
            self.is_answered = True

    def _is_awaited(self) -> bool:
        return self._pipeline.connection.is_led_by(self.view, self.partition, self._broker)

    def _conclude(self) -> bool:
        # A socket whose record is in doubt is closed, since the sender takes over its producer id.
        return not self.is_in_doubt

    def finish(self) -> Ack | None:
        """Check the socket in, and return the acknowledgement.

        Without an acknowledgement, either the record `is_in_doubt`, or it was certainly not written.
        """
        pooled = self._socket
        if self._offset is not None:
            following = (self.position.sequence + 1) % SEQUENCE_MODULUS
            pooled.sequences[self.view.topic_id, self.partition] = following
        if not self.is_in_doubt:
            self.leave()
        self._pipeline.socket_pool.check_in(self._broker, pooled)
        if self._offset is None:
            return None
        self._pipeline.connection.telemetry.counters.sent(1, self.spent_s)
        return Ack(self.view.name, self.partition, self._offset, self.timestamp)
