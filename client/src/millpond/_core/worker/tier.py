"""One priority of a worker's topics: its streams to brokers, and the messages received on them.

There is a stream to each broker that leads partitions. On it, the tier subscribes to those partitions, grants
*credit* (the number of messages that the broker may send), receives leases, and sends outcomes.

- A partition is subscribed on at most one stream, where a *handle* identifies it.
- A lease stays in `Partition.leases` until all its outcomes are durable, or its topic is deleted.
- An outcome waits in `Partition.outcomes`, and then in `Stream.sent` until the broker answers it.

After a stream breaks, the tier lists its leases on the next one and resends unanswered outcomes, so that no
message is handled twice (rules Q2 and Q3).

`prefetcher.py` owns the tiers. `_transport/worker/streams.py` runs their streams.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

from millpond._core.cluster_view import ClusterView
from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetch_buffer import FetchedBatch
from millpond._core.consumer.record_batch import Reading, RecordBatch, Refused, open_batch
from millpond._core.worker.key_order import KeyOrder
from millpond._core.worker.lease import Inbox, Lease, Outcome, Subscription
from millpond._core.worker.messages import Message, Verdict
from millpond._core.worker.ready import Now, Part, Ready, lease_of
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.records.batch import Batch, parse_batch
from millpond.wire.records.excerpts import decoded_bytes
from millpond.wire.records.header import BatchHeader, parse_header
from millpond.wire.records.record import TopicPartition

PING_SECONDS: Final = 3.0
"""The interval between pings, which tell brokers that the worker is alive."""
IDLE_PING_SECONDS: Final = 4.0
"""The interval on a stream from which the worker holds no messages. An idle worker costs a broker nothing but
its pings.
"""
SILENT_SECONDS: Final = 8.0
"""A stream is given up after this time without an answer from its broker."""
OVERRUN_SECONDS: Final = 40.0
"""The time for a stream's first answer, if the previous stream to that broker got none at all.

The broker may be overrun. If thousands of workers kept starting over, it would only ever get to streams that
were given up already.
"""
HUNGRY_SECONDS: Final = 0.02
"""A broker that has credit and sends nothing for this long is assumed to have no messages, so others are
asked.
"""
REFILL: Final = 0.25
"""The smallest grant of credit, as a fraction of the window, since many small leases are expensive."""
LARGE_ROOM: Final = 1_000
"""With room for this many messages, all brokers are asked at once, each for its share."""
FAIR_LARGE_ROOM: Final = 12
"""LARGE_ROOM with fair turns, where the keys at one broker must not wait for a whole credit of another."""
CREDIT_MAX: Final = 10_000
"""The most credit on one stream. A broker ignores more, and the worker would wait for it in vain."""
RETRY_SECONDS: Final = 0.1
"""The shortest pause before a partition is subscribed again after a refusal or a broken stream."""
RETRY_SECONDS_MAX: Final = 3.0
"""The longest such pause. It grows to half the time for which the leader has been failing, so that thousands
of workers do not overrun a broker that starts. Jitter adds up to as much again.
"""
HOLDER_RETRY_SECONDS_MAX: Final = 0.25
"""The longest pause while the worker holds messages of the partition, which it must reclaim in time (rule
Q2).
"""
STABLE_SECONDS: Final = 2.0
"""A subscription ends a series of failures if it lasts this long and the broker has answered. Lasting alone
is not enough, because attempts at an overloaded broker take long too.
"""
HELD_SECONDS: Final = 4.0
"""A lease lasts at least this long after it has arrived: a broken stream leaves five seconds (rule Q2)."""
HELD_AFTER_PING_SECONDS: Final = 9.0
"""A lease also lasts at least this long after the sending of a ping that the broker has answered: silence and
fail-overs take ten seconds (rules Q2 and Q3).

A lease counts as fresh only within both bounds. This one covers leases that arrive late, because the process
stood still.
"""
CONFIRMED_SECONDS: Final = 4.5
"""Messages may begin for this long after the sending of their subscription, or of a ping that the broker has
answered. The stream may break right after that, which leaves five seconds (rule Q2). It is longer than
IDLE_PING_SECONDS, so that a healthy worker has its next pong in time.
"""

SUSPECT_DEATHS: Final = 2
"""A message is handled alone after this many workers have died with it (rule Q6)."""

DONE: Final = (Verdict.ACK, Verdict.EXPIRE)
"""The verdicts after which a message is not redelivered."""

ORDERS: Final = ("none", "key", "strict")

RAW: Final = Reading(deliver_bad=True)
"""Decodes without the program's deserializers, for `Partition.keys`."""


@dataclass(slots=True, eq=False)
class Partition:
    """One partition that the worker takes messages from."""

    key: TopicPartition
    topic_id: bytes
    is_redriven: bool = False
    """Whether to take only dead letters that were redriven."""
    leader_epoch: int | None = None
    """The partition's leader epoch when it was last subscribed to. A new epoch ends the pause for retries."""
    has_letters: bool = False
    """Whether the partition belongs to a dead-letter topic."""
    broker: int | None = None
    """The broker of the current subscription; None if there is none."""
    handle: int = 0
    """The number that identifies the current subscription on its stream."""
    retry_at: float = 0.0
    """No new subscription is tried before this time, unless the leader epoch changes."""
    subscribed_at: float = 0.0
    subscription: Subscription = field(default_factory=lambda: Subscription(held_until=0.0))
    """The latest one, which may have ended."""
    failing_since: float | None = None
    """When the current series of failed subscriptions began; None if there is none."""
    leases: dict[int, Lease] = field(default_factory=dict)
    """Leases by ticket, until all their outcomes are durable."""
    outcomes: list[Outcome] = field(default_factory=list)
    """Outcomes that are not sent yet."""
    is_awaited: bool = False
    """Whether to tell the broker that a caller is waiting for an outcome."""
    batches: list[RecordBatch[Any, Any]] = field(default_factory=list)
    """The most recently received batches, in order. A lease that brings no batches refers to these."""
    message_bytes: int = 0
    """The mean memory of a record in `batches`."""
    is_fair: bool = False
    """Whether the queue's keys take turns (rule Q19)."""
    keys: dict[int, bytes | None] = field(default_factory=dict)
    """The raw keys of `batches` by offset, for order by key: deserialized keys may not be hashable."""
    order: KeyOrder[Message[Any, Any]] | None = None
    """Holds messages back behind their keys. None if `order_name` is "none"."""
    order_name: str = "none"
    earlier: Sequence[Lease] = ()
    """Leases from before the order changed. No message starts in the new order until they are settled."""
    cursor: Cursor = field(init=False)
    """Names the partition to `open_batch`."""

    def __post_init__(self) -> None:
        self.cursor = Cursor(
            self.key, self.topic_id, next_offset=0, fetch_offset=0, floating=True, stop_at=None
        )


class WorkStart(NamedTuple):
    """A subscription to a partition. `held`: the ticket, start and end of each range still leased."""

    handle: int
    topic_id: bytes
    partition: int
    held: Sequence[tuple[int, int, int]]
    is_redriven: bool = False
    leader_epoch: int | None = None


class Request(NamedTuple):
    """One message to a broker. It is false if there is nothing to send."""

    start: Sequence[WorkStart] = ()
    credit: int = 0
    outcomes: Sequence[tuple[int, int, Outcome]] = ()
    """Each is (the number that the answer will name, the partition's handle, the outcome)."""
    ping: int = 0
    """The number that the broker's answer will name; 0: no ping."""
    revoke: bool = False
    """Whether to cancel the broker's remaining credit."""
    is_awaited: bool = False
    """Whether a caller is waiting for an outcome in this or an earlier request to become durable."""
    credit_bytes: int = 0
    """With `credit`: how many decoded bytes the broker may send. After that, it returns the rest of the
    credit.
    """

    def __bool__(self) -> bool:
        return any(self)


class Leased(NamedTuple):
    """A lease from a broker: the messages from `start` up to `end`."""

    handle: int
    ticket: int
    start: int
    end: int
    failures: int
    batches: bytes
    """The stored batches with these messages. Empty if they are in `Partition.batches` already."""
    deaths: int = 0
    """How many workers have died while holding these messages."""
    ttl_ms: int = 0
    """The time to live of the messages, counted from their timestamps; 0: unlimited."""
    is_last: bool = False
    """A failure of this attempt is final."""
    order: str = "none"
    """The queue's ordering. "none" leaves the choice to the worker."""
    is_fresh: bool = False
    """Whether it is certain that no earlier lease of these messages was begun."""
    slot: int | None = None
    """The key of the limit for which the message has a slot."""
    is_spent: bool = False
    """Whether no later lease needs the partition's latest batches."""
    is_fair: bool = False
    """Whether the queue's keys take turns (rule Q19)."""
    is_redriven: bool = False
    """Whether a redrive has reopened the message in its own topic."""


class Settled(NamedTuple):
    """A broker's confirmation that an outcome is durable, except for the ranges in `lost`, whose lease had
    ended. The ranges in `dead` are dead letters now. Those in `recalled` are later messages of the same keys,
    which the worker no longer holds.
    """

    number: int
    lost: Sequence[tuple[int, int]] = ()
    dead: Sequence[tuple[int, int]] = ()
    recalled: Sequence[tuple[int, int]] = ()


@dataclass(slots=True, eq=False)
class Stream:
    """The stream to one broker."""

    tier: Tier
    broker: int
    heard_at: float
    """When the broker last showed a sign of life; at first, when the stream began."""
    partitions: dict[int, Partition] = field(default_factory=dict)
    """The subscribed partitions, by handle."""
    sent: dict[int, tuple[Partition, Outcome]] = field(default_factory=dict)
    """Outcomes without an answer, by number."""
    unconfirmed_since: float = 0.0
    """Since when `sent` has had outcomes, and the broker has answered none."""
    credit: int = 0
    """Messages that the broker may still send."""
    is_revoked: bool = False
    """Whether the next request must cancel the broker's credit."""
    start: list[Partition] = field(default_factory=list)
    """The partitions that the next request subscribes to."""
    asked_at: float = 0.0
    """When the broker was last given credit while it had none."""
    top_up: int = 0
    """The credit that the broker was last given while it still had some."""
    topped_up_at: float = 0.0
    pinged_at: float = 0.0
    ping: int = 0
    """The number of the latest ping, which is its `Loop.boottime` in ms."""
    is_answered: bool = False
    """Whether the broker has sent anything."""
    confirmed_at: float = field(init=False)
    """When the latest answered ping was sent; before the first answer, when the stream began."""

    def __post_init__(self) -> None:
        self.confirmed_at = self.heard_at

    @property
    def has_messages(self) -> bool:
        """Whether the worker has messages from this broker whose outcomes are not durable."""
        return any(partition.leases for partition in self.partitions.values())

    @property
    def has_successors(self) -> bool:
        """Whether messages from this broker wait behind others of their key."""
        return any(
            partition.order is not None and partition.order.has_successors
            for partition in self.partitions.values()
        )

    def confirm(self, pong: int) -> None:
        """Handle a pong. It confirms the leases of the subscriptions that the same response has not ended."""
        held_until = pong / 1000 + CONFIRMED_SECONDS
        for partition in self.partitions.values():
            partition.subscription.held_until = max(partition.subscription.held_until, held_until)

    def is_recent(self, pong: int) -> bool:
        """Whether a pong lets messages begin now. 0 stands for none."""
        return pong > 0 and self.tier.boottime() < pong / 1000 + CONFIRMED_SECONDS

    def is_unconfirmed(self, handles: Iterable[int]) -> bool:
        """Whether messages of one of these subscriptions cannot begin before another pong."""
        now = self.tier.boottime()
        partitions = filter(None, map(self.partitions.get, handles))
        return any(now >= partition.subscription.held_until for partition in partitions)

    def may_have_backlog(self, now: float) -> bool:
        """Whether the broker has used up its credit, except for a top-up that may not have reached it yet."""
        is_top_up_in_flight = self.credit == self.top_up and now - self.topped_up_at < HUNGRY_SECONDS
        return self.is_answered and (not self.credit or is_top_up_in_flight)

    def is_deserted(self, view: ClusterView) -> bool:
        """Whether the broker is fenced or gone, and another one leads a partition of this stream
        (rule N4).
        """
        broker = view.brokers.get(self.broker)
        if broker is not None and broker.state != "fenced":
            return False
        leaders = (view.leader(*partition.key) for partition in self.partitions.values())
        return any(leader is not None and leader.id != self.broker for leader in leaders)

    def is_silent(self, now: float) -> bool:
        """Whether the broker has not answered in time."""
        may_be_overrun = not self.is_answered and self.broker in self.tier.overrun
        timeout_s = OVERRUN_SECONDS if may_be_overrun else SILENT_SECONDS
        return now - self.heard_at >= timeout_s


class Tier:
    """The streams, partitions and ready messages of one priority."""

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
        """Weighted round-robin counters, for taking and for asking. The tier with the highest is next."""
        self.has_backlog = False
        """Whether brokers probably have more messages: the latest lease has used up its stream's credit."""
        self.ready: Final = Ready()
        """Messages that may start."""
        self.suspects: deque[Message[Any, Any]] = deque()
        """Messages that may start, but with which several workers have died."""
        self.streams: dict[int, Stream] = {}
        """The streams by broker id."""
        self.partitions: dict[tuple[bytes, int], Partition] = {}
        """The partitions by topic id and number."""
        self.overrun: set[int] = set()
        """The brokers whose latest stream timed out without any answer; see OVERRUN_SECONDS."""
        self.asked: Stream | None = None
        """The stream that was last given credit while it had none."""
        self.hungry_since = 0.0
        """Since when free handlers have waited for this tier although its brokers have credit."""
        self._reading = reading
        self._inbox = inbox
        self.boottime: Final = inbox.loop.boottime
        self._order = order
        self.is_ordered = False
        """Whether some partition has an order: that of the worker, or that of its queue."""
        self.is_fair = False
        """Whether some partition takes fair turns."""
        self.released = 0
        """How many of `taken` were released, and reached no handler."""
        self.served = 0
        """How many messages had reached handlers at `served_at`."""
        self.served_at = 0.0
        """When the tier was last seen to have had a turn, or to have no messages."""
        self._is_keyless_free = not keyless_order
        """Whether, with order by key, messages without a key do not wait for each other."""
        self._arrivals: deque[tuple[float, int]] = deque()
        """For each arrival, oldest first: its time, and the value of `_arrived` after it."""
        self.taken = 0
        """The number of messages taken from `ready`."""
        self._arrived = 0
        """How many messages had entered `ready` by the latest arrival. `taken` counts the same messages."""
        self._last_number = 0
        """The latest number of a handle or an outcome. They share one sequence."""

    # --- streams --------------------------------------------------------------------------------------

    def plan(
        self,
        view: ClusterView,
        topics: Mapping[str, bool],
        now: float,
    ) -> list[Stream]:
        """Subscribe to partitions at their leaders, and return the new streams to open.

        `topics` maps each name to whether only redriven dead letters are wanted. Partitions of other topics
        are dropped.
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
                topic_id, _ = identity
                partition = Partition(key, topic_id)
                partition.is_redriven = topics[key.topic]
                owner = key.topic.removesuffix(DEAD_LETTERS)
                partition.has_letters = owner != key.topic and owner in view.topics
                self.partitions[identity] = partition
            leader = view.leader(*key)
            if partition.broker is not None or leader is None:
                continue
            epoch = view.topics[key.topic].partitions[key.partition].leader_epoch
            # A new leader is tried at once: the pause was for the failures of the previous one.
            if epoch != partition.leader_epoch:
                partition.failing_since = None
            elif now < partition.retry_at:
                continue
            stream = self.streams.get(leader.id)
            if stream is None:
                stream = self.streams[leader.id] = Stream(self, leader.id, now)
                opened.append(stream)
            partition.broker = leader.id
            partition.handle = self._next_number()
            partition.leader_epoch = epoch
            partition.subscribed_at = now
            partition.subscription = Subscription(self.boottime() + CONFIRMED_SECONDS)
            stream.partitions[partition.handle] = partition
            stream.start.append(partition)
        return opened

    def _next_number(self) -> int:
        self._last_number += 1
        return self._last_number

    def _drop(self, partition: Partition) -> None:
        """Drop a partition whose topic was deleted."""
        for lease in partition.leases.values():
            lease.drop()
        self.ready.drop(lambda lease: lease.partition is partition)
        self.suspects = deque(
            suspect for suspect in self.suspects if lease_of(suspect).partition is not partition
        )
        if partition.broker is not None:
            stream = self.streams[partition.broker]
            stream.partitions.pop(partition.handle, None)
            stream.sent = {
                number: (sent_for, outcome)
                for number, (sent_for, outcome) in stream.sent.items()
                if sent_for is not partition
            }

    def lost(self, stream: Stream, now: float, jitter: float = 0.0) -> None:
        """Handle the end of a stream. The next stream reclaims its leases and resends its outcomes."""
        del self.streams[stream.broker]
        if stream.is_answered:
            self.overrun.discard(stream.broker)
        elif stream.is_silent(now):
            self.overrun.add(stream.broker)
        if self.asked is stream:
            self.asked = None
        if not self.streams:  # other priorities must not wait for this tier's turn
            self.has_backlog = False
        for partition in stream.partitions.values():
            self._detach(stream, partition, now, jitter)

    def ended(self, stream: Stream, handle: int, now: float, jitter: float = 0.0) -> None:
        """Handle a subscription that the broker has ended."""
        partition = stream.partitions.pop(handle, None)
        if partition is not None:
            self._detach(stream, partition, now, jitter)

    def _detach(self, stream: Stream, partition: Partition, now: float, jitter: float) -> None:
        """End a partition's subscription: set the pause before the next one, and queue its unanswered
        outcomes again. `jitter` is from 0 to 1.
        """
        was_stable = stream.is_answered and now - partition.subscribed_at >= STABLE_SECONDS
        if partition.failing_since is None or was_stable:
            partition.failing_since = now
        longest_s = HOLDER_RETRY_SECONDS_MAX if partition.leases else RETRY_SECONDS_MAX
        pause_s = min(max(RETRY_SECONDS, (now - partition.failing_since) / 2), longest_s)
        partition.broker = None
        partition.retry_at = now + pause_s * (1 + jitter)
        partition.batches = []
        for number, (sent_for, outcome) in list(stream.sent.items()):
            if sent_for is partition:
                del stream.sent[number]
                partition.outcomes.append(outcome)
                partition.is_awaited = True  # a caller may be waiting, and the outcome is late already
        if partition.order is not None:
            # Messages that wait behind their key are not reclaimed, so the broker redelivers them.
            for message in partition.order.reset():
                self._abandon_message(message)

    def _abandon_message(self, message: Message[Any, Any]) -> None:
        """Drop a message from its lease as lost, so that the next subscription does not name it."""
        lease = lease_of(message)
        offset = message.offset + lease.shift
        lease.answered(offset, offset + 1, [(offset, offset + 1)])
        if not lease.left:
            lease.partition.leases.pop(lease.ticket, None)

    # --- what is sent ---------------------------------------------------------------------------------

    @property
    def is_hungry(self) -> bool:
        """Whether brokers probably have a backlog but no message is ready, so another is asked soon."""
        return self.has_backlog and not self.ready.count

    @property
    def credit(self) -> int:
        """The number of messages that brokers may still send."""
        return sum([stream.credit for stream in self.streams.values()])

    def request(self, stream: Stream, room: int, credit_bytes: int, now: float) -> Request:
        """Return the next request of a stream, which counts as sent.

        `room`: how many messages the tier can accept. `credit_bytes`: the bound in bytes for any new credit.
        """
        to_subscribe = stream.start
        stream.start = []
        starts = [
            WorkStart(
                partition.handle,
                partition.topic_id,
                partition.key.partition,
                _held_ranges(partition),
                partition.is_redriven,
                partition.leader_epoch,
            )
            for partition in to_subscribe
        ]

        if not stream.sent:
            stream.unconfirmed_since = now
        outcomes = []
        is_awaited = False
        for partition in stream.partitions.values():
            if partition.is_awaited:
                partition.is_awaited = False
                is_awaited = True
            if not partition.outcomes:
                continue
            unsent = partition.outcomes
            partition.outcomes = []
            for outcome in unsent:
                number = self._next_number()
                stream.sent[number] = partition, outcome
                outcomes.append((number, partition.handle, outcome))

        # A large room is divided among all brokers. A small one is offered whole, to one after the other.
        large_room = LARGE_ROOM
        if self.is_fair:
            large_room = max(FAIR_LARGE_ROOM, len(self.streams))
        is_divided = room >= large_room
        if is_divided:
            room //= len(self.streams)
        room = min(CREDIT_MAX, room)
        credit = room - stream.credit
        is_granted = credit >= max(1, room * REFILL)
        if is_granted and not is_divided:
            is_granted = self._may_grant_credit(stream, now)
        if not is_granted:
            credit = 0
            credit_bytes = 0
        elif not stream.credit:
            self.asked = stream
            stream.asked_at = now
        else:
            stream.top_up = credit
            stream.topped_up_at = now
        stream.credit += credit

        ping = 0
        boottime = self.boottime()
        unpinged_s = now - stream.pinged_at
        was_suspended = boottime - stream.ping / 1000 >= CONFIRMED_SECONDS  # `now` has stood still then
        is_holder_ping_due = unpinged_s >= PING_SECONDS and stream.has_messages
        if is_holder_ping_due or unpinged_s >= IDLE_PING_SECONDS or was_suspended:
            stream.pinged_at = now
            stream.ping = ping = max(1, int(1000 * boottime))
        revoke = stream.is_revoked
        stream.is_revoked = False
        return Request(starts, credit, outcomes, ping, revoke, is_awaited, credit_bytes)

    def revoke(self) -> None:
        """Cancel the credit of all brokers."""
        for stream in self.streams.values():
            stream.credit = 0
            stream.is_revoked = True

    def _may_grant_credit(self, stream: Stream, now: float) -> bool:
        """Whether a broker may get credit now. With a backlog, brokers that have used up their credit take
        turns. One that does not answer within HUNGRY_SECONDS is assumed to have no messages.
        """
        if not self.has_backlog or stream.credit:
            return True
        asked = self.asked
        if asked is not None and asked is not stream:
            may_still_deliver = asked.credit and now - asked.asked_at < HUNGRY_SECONDS
            if may_still_deliver:
                return False
        # Of the brokers without credit, the one that was asked longest ago is next.
        return all(other.credit or other.asked_at >= stream.asked_at for other in self.streams.values())

    # --- what is received -----------------------------------------------------------------------------

    def leased(self, stream: Stream, leased: Leased, now: Now) -> None:
        """Handle a lease from a broker: queue its messages as ready, as suspects, or behind their keys."""
        partition = stream.partitions.get(leased.handle)
        # Messages may have been in flight when the credit was revoked.
        stream.credit = max(0, stream.credit - (leased.end - leased.start))
        if partition is None:
            return
        partition.failing_since = None
        order = self._adopt_queue_settings(partition, leased)
        if leased.batches:
            partition.batches = self._decode_batches(partition, leased.batches, order)
        start = leased.start
        end = leased.end
        lease = Lease(partition, self._inbox, leased.ticket, (start, end), leased.failures)
        lease.is_suspect = leased.deaths >= SUSPECT_DEATHS
        lease.is_last = leased.is_last
        lease.is_redriven |= leased.is_redriven
        lease.slot = leased.slot
        lease.message_bytes = partition.message_bytes
        if leased.is_fresh:
            lease.fresh_until = min(now.s + HELD_SECONDS, stream.confirmed_at + HELD_AFTER_PING_SECONDS)
        partition.leases[leased.ticket] = lease
        self.hungry_since = now.s
        self.has_backlog = stream.credit <= 0
        record_count = 0
        batches = partition.batches
        # From the last batch that begins at or before `start` (or else the first), to the last that begins
        # before `end`.
        first_batch = bisect_right(batches, start, 1, key=_first_offset) - 1
        end_batch = bisect_left(batches, end, key=_first_offset)
        for batch in batches[first_batch:end_batch]:
            first = bisect_left(batch.offsets, start)
            last = bisect_left(batch.offsets, end)
            if first == last:
                continue  # the lease has only offsets that compaction has left empty
            part = Part(batch, first, last, lease, now, leased.ttl_ms)
            record_count += last - first
            if partition.order is not None:
                self._queue_by_key(partition, part, order)
            elif lease.is_suspect:
                self.suspects.extend(part.messages())
            else:
                self.ready.add(part)
        if record_count < end - start:
            _acknowledge_gaps(lease)
        if partition.order is not None:
            self.begin(partition, now.s)
        if leased.is_spent:
            partition.batches = []
            partition.keys = {}
        self._record_arrival_time(now.s)

    def _queue_by_key(self, partition: Partition, part: Part, order: str) -> None:
        """Put the messages of an ordered partition behind the earlier messages of their keys."""
        assert partition.order is not None, "there is an order"
        lease = part.lease
        keyless_are_unordered = order == "key" and self._is_keyless_free
        for message in part.messages():
            offset = message.offset + lease.shift
            key: Hashable = None  # with "strict", all messages have this one key
            if order != "strict":
                key = partition.keys.get(offset, message.key)
            if key is None and keyless_are_unordered:
                key = offset  # a key that no other message has
            partition.order.add(offset, key, message)

    def _adopt_queue_settings(self, partition: Partition, leased: Leased) -> str:
        """Adopt the order and the fairness that a lease names, and return the partition's order."""
        order = self._order if leased.order == "none" else leased.order
        if order != partition.order_name:
            # A broker ends the subscription when the setting changes, so no message is still queued in the
            # old order.
            partition.order = None if order == "none" else KeyOrder()
            partition.order_name = order
            partition.earlier = list(partition.leases.values())
            self.is_ordered = any(other.order is not None for other in self.partitions.values())
        if leased.is_fair != partition.is_fair:
            # Set it for the whole topic, since an idle partition gets no lease that would tell it.
            for other in self.partitions.values():
                if other.topic_id == partition.topic_id:
                    other.is_fair = leased.is_fair
            self.is_fair = any(other.is_fair for other in self.partitions.values())
        return order

    def returned(self, stream: Stream, credit: int) -> None:
        """Handle credit that a broker gives back, because its messages have used up the bytes."""
        stream.credit = max(0, stream.credit - credit)
        self.has_backlog = True

    def begin(self, partition: Partition, now: float) -> None:
        """In an ordered partition, move the messages that may start to `ready` or `suspects`."""
        assert partition.order is not None, "there is an order"
        if partition.earlier and any(lease.left for lease in partition.earlier):
            return
        partition.earlier = ()
        for lease, messages in groupby(partition.order.begin(), attrgetter("lease")):
            if lease.is_suspect:
                self.suspects += messages
            else:
                self.ready.extend([*messages], lease)
        self._record_arrival_time(now)

    def _record_arrival_time(self, now: float) -> None:
        """Record the arrival time of the messages that have just become ready."""
        arrived_before = self._arrived
        self._arrived = self.taken + self.ready.count
        if self._arrived > arrived_before:
            self._arrivals.append((now, self._arrived))

    def waits_since(self, now: float) -> float:
        """When the oldest ready message arrived; `now` if there is none."""
        while self._arrivals:
            arrived_at, arrived_by_then = self._arrivals[0]
            if arrived_by_then > self.taken:
                return arrived_at if self.ready.count else now
            self._arrivals.popleft()
        return now

    def _decode_batches(self, partition: Partition, data: bytes, order: str) -> list[RecordBatch[Any, Any]]:
        """Decode the batches of a lease. Also sets `partition.keys`, and the size of a message."""
        reading = self._reading
        partition.keys = {}
        batches = []
        view = memoryview(data)
        position = 0
        end = len(data)
        size_bytes = records = 0
        while position < end:
            size = parse_header(view, position).size_bytes
            batch = parse_batch(view[position : position + size])
            position += size
            size_bytes += decoded_bytes(batch)
            records += batch.header.record_count
            batches += _decode_batch(partition, batch, reading)
            if order == "key" and reading.decode_key is not None:
                for raw in _decode_batch(partition, batch, RAW):
                    partition.keys.update(zip(raw.offsets, raw.keys, strict=True))
        partition.message_bytes = size_bytes // max(1, records)
        return batches

    # --- what becomes of messages ---------------------------------------------------------------------

    def answered(self, stream: Stream, settled: Settled, now: float) -> None:
        """Handle a broker's confirmation that an outcome is durable."""
        sent = stream.sent.pop(settled.number, None)
        if sent is None:
            return
        partition, outcome = sent
        lease = outcome.lease
        lease.answered(outcome.start, outcome.end, settled.lost)
        if not lease.left:
            partition.leases.pop(lease.ticket, None)
        # A failed or released message has blocked its key so far. If it is dead, its successors may start.
        # Otherwise the broker has recalled them.
        if partition.order is not None and outcome.verdict not in DONE:
            for offset in (offset for start, end in settled.recalled for offset in range(start, end)):
                if (successor := partition.order.remove(offset)) is not None:
                    partition.order.settled(offset)
                    self._abandon_message(successor)
            for start, end in (*settled.lost, *settled.dead):
                for offset in range(start, end):
                    partition.order.settled(offset)
            for offset in range(outcome.start, outcome.end):
                partition.order.failed(offset)
            self.begin(partition, now)

    def cancel(self, stream: Stream, handle: int, ticket: int, offset: int) -> Message[Any, Any] | None:
        """Mark a message as cancelled. If the program has not taken it yet, remove it and return it."""
        partition = stream.partitions.get(handle)
        if partition is None:
            return None
        lease = partition.leases.get(ticket)
        if lease is None:
            return None
        lease.cancelled += (offset,)
        if (message := self.ready.remove(lease, offset)) is not None:
            return message
        for index, suspect in enumerate(self.suspects):
            if suspect.is_cancelled:
                del self.suspects[index]
                return suspect
        if partition.order is None:
            return None
        return partition.order.remove(offset)

    @property
    def is_settled(self) -> bool:
        """Whether every outcome is durable."""
        is_sent = not any(partition.outcomes for partition in self.partitions.values())
        return is_sent and not any(stream.sent for stream in self.streams.values())


def _acknowledge_gaps(lease: Lease) -> None:
    """Acknowledge the offsets of a new lease that have no record, such as those that compaction leaves."""
    partition = lease.partition
    with_record = {offset for batch in partition.batches for offset in batch.offsets}
    for offset in range(lease.start, lease.end):
        if offset not in with_record:
            partition.outcomes.append(Outcome(lease, offset, offset + 1, Verdict.ACK))


def _decode_batch(partition: Partition, batch: Batch, reading: Reading) -> list[RecordBatch[Any, Any]]:
    """Decode a stored batch as a consumer would. A record that cannot be read comes with its error."""
    parts = []
    fetched = FetchedBatch(partition.cursor, 0, 0, batch, batch.header.base_offset, None)
    for part in open_batch(fetched, reading):
        assert not isinstance(part, Refused), "what cannot be read is delivered with its error"
        if part.errors:
            parts.append(_with_all_offsets(part, batch.header))
        else:
            parts.append(part)
    return parts


def _with_all_offsets(part: RecordBatch[Any, Any], header: BatchHeader) -> RecordBatch[Any, Any]:
    """Expand an undecodable batch from one bad record to one for each offset, since offsets without a record
    would count as done.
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


def _held_ranges(partition: Partition) -> list[tuple[int, int, int]]:
    """Return (ticket, start, end) of each range that a new subscription reclaims (rule Q2)."""
    return [
        (ticket, start, end)
        for ticket, lease in sorted(partition.leases.items())
        for start, end in lease.held
    ]
