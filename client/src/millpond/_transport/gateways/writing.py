"""Writes batches that other producers have encoded, with their producer ids and sequence numbers.

Batches of one partition reach its leader in the order in which they were submitted. Each is tried once: its
sender knows best whether to retry, and its sequence number lets the leader recognise a retry.

The Kafka gateway makes a `BatchWriter` with `millpond.gateways.batch_writer`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from functools import partial
from typing import Final, Literal, NamedTuple

from millpond._core.cluster_view import ClusterView, TopicView
from millpond._platform.background import Tasks
from millpond._streams.message_writer import Messages, MessageWriter
from millpond._transport.connection.channel import Link
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.stream_pump import GRPC_PROBES_MAX, PROBE_SECONDS, StreamPump, until_ended
from millpond._transport.producer.stream import ACKS, HALF_CLOSE_SECONDS, PRODUCE, UNREAD_SECONDS
from millpond.v1 import produce_pb2 as pb
from millpond.wire.errors import (
    BrokerNotReady,
    ClientClosed,
    MillpondError,
    NotLeader,
    Outcome,
    UnknownPartition,
)
from millpond.wire.partitioner import has_strays
from millpond.wire.records.batch import MESSAGE_BATCHES_MAX
from millpond.wire.records.header import Attributes, parse_header

Acks = Literal["all", "leader", "none"]

MESSAGE_BYTES: Final = 2 << 20
"""A produce request takes no further batches once it has this many bytes."""
WAITING_BYTES_MAX: Final = 256 << 20
"""The most bytes queued for one broker. While it hangs, callers time out and would queue more for ever."""
REPLACED_SECONDS: Final = 1.0
"""How long a leader that was replaced may still answer, before its batches fail.

A leader that hands over in an orderly way answers at once. Its answer saves a retry, which a producer without
sequence numbers would write twice. A leader that is cut off never answers.
"""


class Written(NamedTuple):
    """Where a batch is in the log."""

    offset: int
    """The offset of the batch's first record; -1 for acks="none"."""
    append_time: int | None = None
    """The append time in ms, if the broker has replaced the records' own timestamps with it."""
    log_start: int = -1
    """The partition's first offset; -1 for acks="none"."""


class _PendingWrite(NamedTuple):
    topic: str
    batch: pb.ProduceBatch
    acks: Acks
    answer: asyncio.Future[Written]


class _Stream:
    """The batches on their way to one broker."""

    def __init__(self, link: Link) -> None:
        self.link: Final = link
        self.token = link.renewable_token()
        self.has_begun = False
        self.waiting: deque[_PendingWrite] = deque()
        """The batches that are not sent yet, in order."""
        self.waiting_bytes = 0
        self.unanswered: dict[int, _PendingWrite] = {}
        """The batches that were sent and have no answer yet, by their id."""
        self.is_closing = False
        self.close_seconds = HALF_CLOSE_SECONDS
        """How long the broker may take to end the stream when the writer closes."""
        self.writer = MessageWriter(_serialized_requests(self))

    def fail(self, error: MillpondError) -> None:
        """Fail all batches, including the unsent ones, which must not overtake those before them."""
        for sent in (*self.unanswered.values(), *self.waiting):
            if not sent.answer.done():
                sent.answer.set_exception(error)
        self.unanswered.clear()
        self.waiting.clear()

    def fail_moved(self, broker: int, views: tuple[ClusterView, ...]) -> None:
        """Fail the batches of each partition that `broker` leads in none of the views.

        Callers pass the views from before and after a wait of `REPLACED_SECONDS`, so a replaced leader gets
        that long to answer.
        """

        def stays(write: _PendingWrite, outcome: Outcome) -> bool:
            topic = write.topic
            partition = write.batch.partition
            if any((leader := view.leader(topic, partition)) and leader.id == broker for view in views):
                return True
            if not write.answer.done():
                write.answer.set_exception(NotLeader(topic=topic, partition=partition, outcome=outcome))
            return False

        self.unanswered = {key: each for key, each in self.unanswered.items() if stays(each, Outcome.UNKNOWN)}
        self.waiting = deque(each for each in self.waiting if stays(each, Outcome.NOT_WRITTEN))
        self.waiting_bytes = sum(len(each.batch.batch) for each in self.waiting)


class BatchWriter:
    """Writes encoded batches over one shared stream per leader. It closes with its connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks("writer")
        self._streams: dict[int, _Stream] = {}
        self._used: set[Link] = set()
        """The links that have carried a stream, and so need no `_find_way`."""
        self._last_id = 0
        self._is_closing = False
        self._ended = asyncio.Event()
        """Set whenever a stream has ended."""
        connection.adopt(self)

    def write(
        self,
        topic: TopicView,
        partition: int,
        batch: bytes,
        acks: Acks,
        first_epoch: int | None = None,
        *,
        follows: int | None = None,
        keys: Iterable[bytes | None] = (),
    ) -> asyncio.Future[Written]:
        """Queue a batch for the partition's leader, and return the future of its result.

        `first_epoch` is that of the batch's `DelegatedTransaction`. `follows` is the sequence number of an
        earlier batch that may have been refused, and that this batch must not overtake. `keys` are the
        batch's keys, from which the leader learns whether their sender follows the topic's `key_hash`.

        Raises UnknownPartition, NotLeader while the partition has no leader, and BrokerNotReady while too
        many bytes wait for the leader.
        """
        if self._is_closing:
            raise ClientClosed(what="writer")
        if not 0 <= partition < len(topic.partitions):
            raise UnknownPartition(topic=topic.name, partition=partition, partitions=len(topic.partitions))
        leader = self._connection.view.leader(topic.name, partition)
        if leader is None:
            raise NotLeader(topic=topic.name, partition=partition)
        stream = self._streams.get(leader.id)
        if stream is None:
            link = self._connection.link(leader.id)
            stream = self._streams[leader.id] = _Stream(link)
            self._tasks.start(self._run(leader.id, link, stream), f"write-{leader.id}")
        elif stream.has_begun and stream.token != stream.link.renewable_token():
            # The broker would end the stream when its token expires, and fail the batches on their way.
            stream.is_closing = True
            stream.close_seconds = UNREAD_SECONDS
            stream.writer.wake()
            stream = self._streams[leader.id] = _Stream(stream.link)
        if stream.waiting_bytes >= WAITING_BYTES_MAX:
            raise BrokerNotReady(reason=f"broker {leader.id} has not taken what was sent before")
        stream.waiting_bytes += len(batch)
        if acks == "none":
            stream.close_seconds = UNREAD_SECONDS
        self._last_id += 1
        request = pb.ProduceBatch(
            id=self._last_id,
            topic_id=topic.topic_id,
            partition=partition,
            batch=batch,
            first_epoch=first_epoch,
            follows=follows,
        )
        if (count := len(topic.partitions)) > 1 and has_strays(keys, topic.key_placer, partition, [count]):
            request.key_writer = pb.KEY_WRITER_KAFKA
        elif parse_header(batch).attributes & Attributes.KEYS:
            request.key_writer = pb.KEY_WRITER_KAFKA_ALIKE
        answer: asyncio.Future[Written] = self._loop.create_future()
        stream.waiting.append(_PendingWrite(topic.name, request, acks, answer))
        stream.writer.wake()
        return answer

    async def close(self, timeout: float | None = None) -> None:
        """End all streams. Batches without an answer fail."""
        self._is_closing = True
        for stream in self._streams.values():
            stream.is_closing = True
            stream.writer.wake()
        if timeout is None:
            timeout = max((stream.close_seconds for stream in self._streams.values()), default=0.0)
        await until_ended(self._streams, self._ended, timeout)
        self._connection.release(self)
        await self._tasks.stop()

    async def _run(self, broker: int, link: Link, stream: _Stream) -> None:
        """Run the stream to one broker until it ends, and then fail the batches that are left. A successor
        with a renewed token begins only when all earlier batches are answered.
        """
        error: MillpondError = BrokerNotReady(reason="the stream has ended", outcome=Outcome.UNKNOWN)
        try:
            if link not in self._used:
                self._used.add(link)
                await self._find_way(broker, link, stream)
                link = self._connection.link(broker)
            while True:
                stream.has_begun = True
                error = await self._pump_stream(broker, link, stream) or error
                if self._streams[broker] is stream or stream.unanswered or stream.waiting:
                    break
                stream = self._streams[broker]
        except MillpondError as failed:
            error = failed
        finally:
            stream.fail(error)
            self._streams.pop(broker).fail(error)
            self._ended.set()

    async def _find_way(self, broker: int, link: Link, stream: _Stream) -> None:
        """Wait until it is known whether the broker needs an alias or a tunnel.

        Each batch is tried only once, so the first batches would otherwise fail just to find that out.
        """
        finding = self._tasks.start(self._connection.detours.find_way(link), "way")
        while not finding.done():
            view = self._connection.view
            await asyncio.wait((finding,), timeout=REPLACED_SECONDS)
            stream.fail_moved(broker, (view, self._connection.view))

    async def _pump_stream(self, broker: int, link: Link, stream: _Stream) -> MillpondError | None:
        """Send and receive until the stream ends, and return its error, if any.

        Meanwhile, fail the batches of partitions whose leader has changed, and probe a broker that owes
        answers.
        """
        async with StreamPump(
            self._tasks, link, PRODUCE, "Produce", partial(_on_response, stream), may_break=False
        ) as pump:
            pump.start_writer(stream.writer, once_accepted=True)
            probe_at = 0.0
            checked: ClusterView | None = None
            while pump.is_running:
                view = self._connection.view
                if view is checked:
                    changed = self._connection.changed()
                    await pump.wait(changed, timeout=PROBE_SECONDS)
                    changed.cancel()
                else:
                    await pump.wait(timeout=REPLACED_SECONDS)
                    stream.fail_moved(broker, (view, self._connection.view))
                    checked = view
                is_owed = any(each.acks != "none" for each in stream.unanswered.values())
                if is_owed and pump.can_probe and self._loop.time() >= probe_at:
                    probe_at = self._loop.time() + PROBE_SECONDS * 0.9  # timers may be early
                    # A direct connection gets as many probes as gRPC, and is given up no sooner: giving up
                    # causes a retry, which a sender without sequence numbers may write twice.
                    if not pump.probe(direct_max=GRPC_PROBES_MAX):
                        return BrokerNotReady(reason=f"broker {broker} is silent", outcome=Outcome.UNKNOWN)
            return await pump.result(
                timeout=stream.close_seconds if stream.is_closing else HALF_CLOSE_SECONDS
            )


def _serialized_requests(stream: _Stream) -> Messages:
    """Yield the stream's produce requests, or None while no batch waits, until it is closing and empty."""
    while stream.waiting or not stream.is_closing:
        if not stream.waiting:
            yield None
            continue
        sent = _take_next_batches(stream.waiting)
        stream.waiting_bytes -= sum(len(each.batch.batch) for each in sent)
        acks = sent[0].acks
        stream.unanswered |= {each.batch.id: each for each in sent}
        yield pb.ProduceRequest(acks=ACKS[acks], batches=[each.batch for each in sent]).SerializeToString()
        if acks == "none":
            for each in sent:
                stream.unanswered.pop(each.batch.id, None)
                if not each.answer.done():
                    each.answer.set_result(Written(-1))


def _take_next_batches(waiting: deque[_PendingWrite]) -> list[_PendingWrite]:
    """Remove and return the batches for the next request. They all have the same `acks`."""
    sent = [waiting.popleft()]
    size = len(sent[0].batch.batch)
    while (
        waiting
        and waiting[0].acks == sent[0].acks
        and size < MESSAGE_BYTES
        and len(sent) < MESSAGE_BATCHES_MAX
    ):
        sent.append(waiting.popleft())
        size += len(sent[-1].batch.batch)
    return sent


def _on_response(stream: _Stream, response: pb.ProduceResponse) -> None:
    for result in response.results:
        sent = stream.unanswered.pop(result.id, None)
        if sent is None or sent.answer.done():
            continue
        if result.HasField("error"):
            sent.answer.set_exception(error_of(result.error))
        else:
            time = result.append_time if result.HasField("append_time") else None
            log_start = result.log_start if result.HasField("log_start") else -1
            sent.answer.set_result(Written(result.base_offset, time, log_start))
