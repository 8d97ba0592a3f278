"""One priority of a worker's topics: its streams to brokers, and the messages that came by them.

There is a stream to each broker that leads partitions. After a broken one the lane names what it holds on the
next, and sends outcomes again that were not answered, so that nothing is done twice.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from millpond._core.cluster_view import ClusterView
from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetch_buffer import FetchedBatch
from millpond._core.consumer.record_batch import Reading, RecordBatch, Refused, open_batch
from millpond._core.worker.key_order import KeyOrder
from millpond._core.worker.lease import Inbox, Lease, Outcome
from millpond._core.worker.messages import Message, Verdict
from millpond._core.worker.ready import Now, Part, Ready, lease_of
from millpond.wire.batch import Batch, parse_batch
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.header import BatchHeader, parse_header
from millpond.wire.record import TopicPartition

PING_SECONDS: Final = 3.0
"""Between two pings, by which brokers know that the worker lives."""
IDLE_PING_SECONDS: Final = 4.0
"""The same on a stream from which it holds no messages. Pings are all that idle workers cost a broker."""
SILENT_SECONDS: Final = 8.0
"""Without an answer to a ping, after which a stream is given up."""
HUNGRY_SECONDS: Final = 0.02
"""Without a message, after which all brokers are asked."""
REFILL: Final = 0.25
"""Of what a broker may send, the least by which its credit grows: many small leases cost much."""
MANY: Final = 1_000
"""Messages that are asked of all brokers at once, each for its part."""
CREDIT_MAX: Final = 10_000
"""Messages that a broker may still send. It ignores more, and the worker would wait for them."""
RETRY_SECONDS: Final = 0.1
"""After a partition was refused."""

SUSPECT_DEATHS: Final = 2
"""Of workers, after which a message is handled alone (rule Q6)."""

ORDERS: Final = ("none", "key", "strict")

RAW: Final = Reading(deliver_bad=True)


@dataclass(slots=True, eq=False)
class Partition:
    """One partition that the worker takes messages from."""

    key: TopicPartition
    topic_id: bytes
    begin: int | None = None
    """Where a group begins that was never here; None: at the log start."""
    is_redriven: bool = False
    """Only dead letters are wanted that are to be tried again."""
    has_letters: bool = False
    """Its messages are dead letters."""
    broker: int | None = None
    """None: there is no subscription at present."""
    handle: int = 0
    retry_at: float = 0.0
    leases: dict[int, Lease] = field(default_factory=dict)
    """By ticket, until all outcomes are durable."""
    outcomes: list[Outcome] = field(default_factory=list)
    """To be sent."""
    is_awaited: bool = False
    """Whether to tell the broker that a caller is waiting for an outcome."""
    batches: list[RecordBatch[Any, Any]] = field(default_factory=list)
    """Those that came last, in order."""
    keys: dict[int, bytes | None] = field(default_factory=dict)
    """Their raw keys by offset, where an order needs them: deserialized ones may have no hash."""
    order: KeyOrder[Message[Any, Any]] | None = None
    order_name: str = "none"
    earlier: Sequence[Lease] = ()
    """Those that came before the order changed. Nothing begins in the new one until they are settled."""


class WorkStart(NamedTuple):
    """Take messages of a partition. `held`: tickets, starts and ends."""

    handle: int
    topic_id: bytes
    partition: int
    held: Sequence[tuple[int, int, int]]
    begin: int | None = None
    is_redriven: bool = False


class Request(NamedTuple):
    """One message to a broker; false if there is nothing to send. Outcomes have numbers and handles."""

    start: Sequence[WorkStart] = ()
    credit: int = 0
    outcomes: Sequence[tuple[int, int, Outcome]] = ()
    ping: int = 0
    revoke: bool = False
    """Credit that the broker had does not count any more."""
    is_awaited: bool = False
    """Whether a caller is waiting for an outcome in this or an earlier request to become durable."""

    def __bool__(self) -> bool:
        return any(self)


class Leased(NamedTuple):
    """Messages from a broker."""

    handle: int
    ticket: int
    start: int
    end: int
    failures: int
    batches: bytes
    wait_s: float = 0.0
    """Before which they must not begin."""
    deaths: int = 0
    """How many workers died that had them."""
    ttl_ms: int = 0
    """The time after which they have expired, by their timestamps; 0: never."""
    is_last: bool = False
    """A failure of this attempt is final."""
    order: str = "none"
    """That of the queue, unless the worker's is stricter."""


class Settled(NamedTuple):
    """An outcome is durable, but for messages in `lost`, which the worker no longer had. Those in `dead` are
    dead letters now.
    """

    number: int
    lost: Sequence[tuple[int, int]] = ()
    dead: Sequence[tuple[int, int]] = ()


@dataclass(slots=True, eq=False)
class Stream:
    """The stream to one broker."""

    lane: Lane
    broker: int
    heard_at: float
    partitions: dict[int, Partition] = field(default_factory=dict)
    """By handle."""
    sent: dict[int, tuple[Partition, Outcome]] = field(default_factory=dict)
    """Outcomes without an answer, by number."""
    credit: int = 0
    """Messages that the broker may still send."""
    is_revoked: bool = False
    """The broker is to be told that it may send none."""
    start: list[Partition] = field(default_factory=list)
    asked_at: float = 0.0
    """When it got credit after it had used up all of it."""
    pinged_at: float = 0.0

    @property
    def has_messages(self) -> bool:
        """Whether the worker has messages from this broker whose outcomes are not durable."""
        return any(partition.leases for partition in self.partitions.values())

    def is_silent(self, now: float) -> bool:
        """Whether the broker has not answered in time."""
        return now - self.heard_at >= SILENT_SECONDS


class Lane:
    """See the module."""

    def __init__(
        self,
        priority: str,
        weight: float,
        reading: Reading,
        inbox: Inbox,
        order: str = "none",
        *,
        keyless_order: bool = True,
    ) -> None:
        self.priority = priority
        self.weight = weight
        self.turn = self.ask_turn = 0.0
        """They grow by the weight while other lanes are taken from, or asked; the greatest is next."""
        self.has_backlog = False
        """Whether brokers probably have more messages than they may send."""
        self.ready: Final = Ready()
        """Messages that may begin."""
        self.suspects: deque[Message[Any, Any]] = deque()
        """Likewise, but several workers have died with them."""
        self.streams: dict[int, Stream] = {}
        self.partitions: dict[tuple[bytes, int], Partition] = {}
        self.asked: Stream | None = None
        """The broker that was asked last while there was a backlog."""
        self.hungry_since = 0.0
        self._reading = reading
        self._inbox = inbox
        self._order = order
        self.is_ordered = False
        """Whether some partition has an order: that of the worker, or that of its queue."""
        self._is_keyless_free = not keyless_order
        self._arrivals: deque[tuple[float, int]] = deque()
        """When messages came, and how many had come by then."""
        self.taken = 0
        """Messages that were taken from `ready`."""
        self._came = 0
        self._numbers = 0

    # --- streams --------------------------------------------------------------------------------------

    def plan(
        self,
        view: ClusterView,
        topics: Mapping[str, bool],
        now: float,
        begin: Mapping[tuple[bytes, int], int] | None = None,
    ) -> list[Stream]:
        """Follow the metadata. New streams to be opened. `topics`: by name, whether only dead letters are
        wanted that are to be tried again.
        """
        wanted = {}
        for name in topics:
            if (topic := view.topics.get(name)) is not None:
                for number in range(len(topic.partitions)):
                    wanted[topic.topic_id, number] = TopicPartition(name, number)
        for identity in [identity for identity in self.partitions if identity not in wanted]:
            self._drop(self.partitions.pop(identity))
        opened = []
        for identity, key in wanted.items():
            partition = self.partitions.get(identity)
            if partition is None:
                partition = Partition(key, identity[0], (begin or {}).get(identity))
                partition.is_redriven = topics[key.topic]
                owner = key.topic.removesuffix(DEAD_LETTERS)
                partition.has_letters = owner != key.topic and owner in view.topics
                self.partitions[identity] = partition
            leader = view.leader(*key)
            if partition.broker is not None or leader is None or now < partition.retry_at:
                continue
            stream = self.streams.get(leader.id)
            if stream is None:
                stream = self.streams[leader.id] = Stream(self, leader.id, now)
                opened.append(stream)
            partition.broker, partition.handle = leader.id, self._number()
            stream.partitions[partition.handle] = partition
            stream.start.append(partition)
        return opened

    def _number(self) -> int:
        self._numbers += 1
        return self._numbers

    def _drop(self, partition: Partition) -> None:
        """Its topic was deleted."""
        for lease in partition.leases.values():
            lease.drop()
        self.ready.drop(lambda lease: lease.partition is partition)
        self.suspects = deque(each for each in self.suspects if lease_of(each).partition is not partition)
        if partition.broker is not None:
            stream = self.streams[partition.broker]
            stream.partitions.pop(partition.handle, None)
            stream.sent = {number: sent for number, sent in stream.sent.items() if sent[0] is not partition}

    def lost(self, stream: Stream, now: float) -> None:
        """A stream has ended. What it had is named on the next one, and outcomes are sent again."""
        del self.streams[stream.broker]
        if self.asked is stream:
            self.asked = None
        if not self.streams:  # other priorities must not wait for its turn
            self.has_backlog = False
        for partition in stream.partitions.values():
            self._detach(stream, partition, now)

    def ended(self, stream: Stream, handle: int, now: float) -> None:
        """A broker delivers nothing of a partition any more."""
        partition = stream.partitions.pop(handle, None)
        if partition is not None:
            self._detach(stream, partition, now)

    def _detach(self, stream: Stream, partition: Partition, now: float) -> None:
        partition.broker, partition.retry_at = None, now + RETRY_SECONDS
        partition.batches = []
        for number, (of, outcome) in list(stream.sent.items()):
            if of is partition:
                del stream.sent[number]
                partition.outcomes.append(outcome)
                partition.is_awaited = True  # it may be, and is late already
        if partition.order is not None:
            for message in partition.order.reset():  # what is not named never reached the worker
                self._forget(message)

    def _forget(self, message: Message[Any, Any]) -> None:
        lease = message.lease
        assert isinstance(lease, Lease), "it came from a broker"
        offset = message.offset + lease.shift
        lease.answered(offset, offset + 1, [(offset, offset + 1)])
        if not lease.left:
            lease.partition.leases.pop(lease.ticket, None)

    # --- what is sent ---------------------------------------------------------------------------------

    @property
    def is_hungry(self) -> bool:
        """Whether the broker that was asked has not answered yet, so that another one may be asked soon."""
        return self.has_backlog and not self.ready

    @property
    def credit(self) -> int:
        """Messages that brokers may still send."""
        return sum([stream.credit for stream in self.streams.values()])

    def request(self, stream: Stream, room: int, now: float) -> Request:
        """What to send now. `room`: messages that brokers may send."""
        start, stream.start = stream.start, []
        starts = [
            WorkStart(
                each.handle, each.topic_id, each.key.partition, _held(each), each.begin, each.is_redriven
            )
            for each in start
        ]
        outcomes, is_awaited = [], False
        for partition in stream.partitions.values():
            if partition.is_awaited:
                partition.is_awaited, is_awaited = False, True
            if not partition.outcomes:
                continue
            todo, partition.outcomes = partition.outcomes, []
            for outcome in todo:
                number = self._number()
                stream.sent[number] = partition, outcome
                outcomes.append((number, partition.handle, outcome))
        are_many = room >= MANY
        room = min(CREDIT_MAX, room // len(self.streams) if are_many else room)
        credit = room - stream.credit
        if credit < max(1, room * REFILL) or not (are_many or self._may_ask(stream, now)):
            credit = 0
        elif not stream.credit:
            self.asked, stream.asked_at = stream, now
        stream.credit += credit
        ping = 0
        unpinged_s = now - stream.pinged_at
        if unpinged_s >= IDLE_PING_SECONDS or (unpinged_s >= PING_SECONDS and stream.has_messages):
            stream.pinged_at, ping = now, self._number()
        revoke, stream.is_revoked = stream.is_revoked, False
        return Request(starts, credit, outcomes, ping, revoke, is_awaited)

    def revoke(self) -> None:
        """Brokers may send nothing more for now."""
        for stream in self.streams.values():
            stream.credit, stream.is_revoked = 0, True

    def _may_ask(self, stream: Stream, now: float) -> bool:
        """With a backlog, brokers are asked in turn: those that have sent all they could, one at a time. One
        that does not answer soon has nothing.
        """
        if not self.has_backlog or stream.credit:
            return True
        asked = self.asked
        if asked not in (None, stream) and asked.credit and now - asked.asked_at < HUNGRY_SECONDS:
            return False
        return all(other.credit or other.asked_at >= stream.asked_at for other in self.streams.values())

    # --- what comes -----------------------------------------------------------------------------------

    def leased(self, stream: Stream, leased: Leased, now: Now) -> None:
        """Messages came."""
        partition = stream.partitions.get(leased.handle)
        # Some may have been on their way when the credit was revoked.
        stream.credit = max(0, stream.credit - (leased.end - leased.start))
        if partition is None:
            return
        order = self._order if leased.order == "none" else leased.order
        if order != partition.order_name:
            # A broker ends the subscription when the setting changes, so that nothing waits for its turn.
            partition.order = None if order == "none" else KeyOrder()
            partition.order_name, partition.earlier = order, list(partition.leases.values())
            self.is_ordered = any(each.order is not None for each in self.partitions.values())
        if leased.batches:
            partition.batches = self._opened(partition, leased.batches, order)
        start, end = leased.start, leased.end
        lease = Lease(partition, self._inbox, leased.ticket, (start, end), leased.failures)
        lease.is_suspect, lease.is_last = leased.deaths >= SUSPECT_DEATHS, leased.is_last
        partition.leases[leased.ticket] = lease
        self.hungry_since, self.has_backlog = now.s, stream.credit <= 0
        found = 0
        at = max(0, bisect_right(partition.batches, start, key=_first_offset) - 1)
        for batch in partition.batches[at:]:
            first, last = bisect_left(batch.offsets, start), bisect_left(batch.offsets, end)
            if first == last and batch.offsets[0] >= end:
                break
            if first == last:
                continue  # the lease has only offsets that compaction has left empty
            part = Part(batch, first, last, lease, now, leased.ttl_ms)
            found += last - first
            if partition.order is None and lease.is_suspect:
                self.suspects.extend(part.messages())
            elif partition.order is None:
                self.ready.add(part)
            else:
                for message in part.messages():
                    offset = message.offset + lease.shift
                    key = None if order == "strict" else partition.keys.get(offset, message.key)
                    if key is None and order == "key" and self._is_keyless_free:
                        key = offset  # no other message has it
                    partition.order.add(offset, key, message, now.s + leased.wait_s)
        if found < end - start:  # offsets without a record, as compaction leaves them, are done
            there = {offset for batch in partition.batches for offset in batch.offsets}
            for offset in range(start, end):
                if offset not in there:
                    partition.outcomes.append(Outcome(lease, offset, offset + 1, Verdict.ACK))
        if partition.order is not None:
            self.begin(partition, now.s)
        self._arrived(now.s)

    def begin(self, partition: Partition, now: float) -> None:
        """With an order: messages that may begin now are ready."""
        assert partition.order is not None, "there is an order"
        if partition.earlier and any(lease.left for lease in partition.earlier):
            return
        partition.earlier = ()
        for message in partition.order.begin(now):
            (self.suspects if lease_of(message).is_suspect else self.ready).append(message)

    def _arrived(self, now: float) -> None:
        """Note how old messages are."""
        came = self._came
        self._came = self.taken + len(self.ready)
        if self._came > came:
            self._arrivals.append((now, self._came))

    def waits_since(self, now: float) -> float:
        """When the first ready message came."""
        while self._arrivals and self._arrivals[0][1] <= self.taken:
            self._arrivals.popleft()
        return self._arrivals[0][0] if self._arrivals and self.ready else now

    def _opened(self, partition: Partition, data: bytes, order: str) -> list[RecordBatch[Any, Any]]:
        reading = self._reading
        partition.keys.clear()
        batches, view, at = [], memoryview(data), 0
        while at < len(view):
            size = parse_header(view, at).size_bytes
            batch = parse_batch(view[at : at + size])
            at += size
            batches += _readable(partition, batch, reading)
            if order == "key" and reading.decode_key is not None:
                for raw in _readable(partition, batch, RAW):
                    partition.keys.update(zip(raw.offsets, raw.keys, strict=True))
        return batches

    # --- what becomes of messages ---------------------------------------------------------------------

    def answered(self, stream: Stream, settled: Settled, now: float) -> None:
        """Outcomes are durable."""
        found = stream.sent.pop(settled.number, None)
        if found is None:
            return
        partition, outcome = found
        lease = outcome.lease
        lease.answered(outcome.start, outcome.end, settled.lost)
        if not lease.left:
            partition.leases.pop(lease.ticket, None)
        if partition.order is not None and outcome.verdict in (Verdict.NACK, Verdict.RELEASE):
            for start, end in (*settled.lost, *settled.dead):
                for offset in range(start, end):
                    partition.order.settled(offset)
            for offset in range(outcome.start, outcome.end):
                partition.order.failed(offset)
            self.begin(partition, now)
            self._arrived(now)

    @property
    def is_settled(self) -> bool:
        """Whether every outcome is durable."""
        is_sent = not any(partition.outcomes for partition in self.partitions.values())
        return is_sent and not any(stream.sent for stream in self.streams.values())


def _readable(partition: Partition, batch: Batch, reading: Reading) -> list[RecordBatch[Any, Any]]:
    cursor = Cursor(
        partition.key, partition.topic_id, next_offset=0, fetch_offset=0, floating=True, stop_at=None
    )
    made = []
    for part in open_batch(FetchedBatch(cursor, 0, 0, batch, batch.header.base_offset, None), reading):
        assert not isinstance(part, Refused), "what cannot be read is delivered with its error"
        made.append(_with_all_offsets(part, batch.header))
    return made


def _with_all_offsets(part: RecordBatch[Any, Any], header: BatchHeader) -> RecordBatch[Any, Any]:
    """A batch that cannot be decoded is one bad record for a consumer. Here each of its messages has failed:
    those without a record would count as done.
    """
    error = part.errors.get(0)
    if not isinstance(error, CorruptBatch | UnsupportedFormat):
        return part
    offsets = range(header.base_offset, header.next_offset)
    count = len(offsets)
    return RecordBatch(
        TopicPartition(part.topic, part.partition),
        [part.values[0]] * count,
        list(offsets),
        [part.timestamps[0]] * count,
        errors=dict.fromkeys(range(count), error),
        next_offset=header.next_offset,
    )


def _first_offset(batch: RecordBatch[Any, Any]) -> int:
    return batch.offsets[0]


def _held(partition: Partition) -> list[tuple[int, int, int]]:
    return [
        (ticket, start, end)
        for ticket, lease in sorted(partition.leases.items())
        for start, end in lease.held
    ]
