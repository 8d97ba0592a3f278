"""Runs a worker's prefetcher: opens a stream to each leader, writes its requests and reads the answers.

A supervisor task subscribes to partitions as the metadata change, and runs the prefetcher's timed checks.
Each stream has a task that watches its broker, a generator of its requests (`_requests`), and a callback for
its responses (`_receive`). A stream that fails just ends, and the supervisor opens the next.

`message_source.py` owns a worker's `WorkerStreams`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from millpond._core.cluster_view import ClusterView
from millpond._core.queue_topics import dead_letters_of, topics_of
from millpond._core.refusals import stays_read_only
from millpond._core.worker.messages import Verdict
from millpond._core.worker.prefetcher import AHEAD_SECONDS, Prefetcher
from millpond._core.worker.ready import Now
from millpond._core.worker.tier import (
    HUNGRY_SECONDS,
    IDLE_PING_SECONDS,
    Leased,
    Partition,
    Request,
    Settled,
    Stream,
    Tier,
)
from millpond._platform.background import Tasks
from millpond._streams.message_writer import Messages, MessageWriter
from millpond._transport.connection import this_process
from millpond._transport.connection.channel import Link
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.stream_pump import HALF_CLOSE_SECONDS, StreamPump, until_ended
from millpond._transport.worker.watchdog import Pulse
from millpond.v1 import queues_pb2 as pb
from millpond.wire.errors import (
    ClusterUnavailable,
    Forbidden,
    InternalError,
    InvalidRequest,
    MillpondError,
    OffsetOutOfRange,
    Unauthenticated,
)

QUEUES: Final = pb.DESCRIPTOR.services_by_name["QueueService"]


class _Pauses(NamedTuple):
    """The pauses between two requests on a stream, for workers of a certain speed."""

    pace_min: float
    """They apply from this many handled messages per second."""
    short_s: float
    """The pause if a caller, a handler or a message may be waiting for the next request."""
    long_s: float
    """The pause while the broker has credit, and there are only acknowledgements that nobody awaits."""


POLL_SECONDS: Final = 0.1
"""The interval of checks for prefetched messages that have waited too long, while there are some."""
LATE_SECONDS: Final = 0.05
"""A check that is this late shows that the process is overloaded. Releasing messages would add load."""
IDLE_POLL_SECONDS: Final = 1.0
"""The interval of checks for new partitions, for silent brokers, and whether a ping is due."""
GATHER_SECONDS: Final = (
    _Pauses(pace_min=10_000, short_s=0.03, long_s=0.03),
    _Pauses(pace_min=200, short_s=0.02, long_s=0.04),
    _Pauses(pace_min=100, short_s=0.01, long_s=0.04),
    _Pauses(pace_min=0, short_s=0.003, long_s=0.003),
)
"""The pauses in which outcomes gather, for the fastest workers first. Each request costs both ends processor
time, and brokers gather outcomes anyway before they store them.
"""

IDLE_ACKS_SECONDS: Final = 0.04
"""Replaces `long_s` at any pace, for jobs whose results are stored before their acknowledgements."""
UNHURRIED_SECONDS: Final = 0.25
"""A broker that confirms no outcome for this long has nothing that depends on them. The acknowledgements of
such jobs may then wait as long at the worker.
"""
FAIR_GATHER_SECONDS: Final = 0.001
"""Replaces `short_s` with fair turns, where a request can ask for only a few messages."""

WARN_AFTER_SECONDS: Final = 5.0
"""How long a worker may lack a stream to some leader before a warning is logged."""
WARN_AGAIN_SECONDS: Final = 60.0
"""The shortest time between two such warnings."""

_log: Final = logging.getLogger("millpond")

_VERDICTS: Final = {
    Verdict.ACK: pb.VERDICT_ACK,
    Verdict.NACK: pb.VERDICT_NACK,
    Verdict.RELEASE: pb.VERDICT_RELEASE,
    Verdict.REJECT: pb.VERDICT_REJECT,
    Verdict.EXPIRE: pb.VERDICT_EXPIRE,
}
_NO_WORK_DONE: Final = (Verdict.RELEASE, Verdict.EXPIRE)
"""Outcomes of messages on which no work was done."""
_ORDERS: Final = {"none": pb.ORDER_NONE, "key": pb.ORDER_KEY, "strict": pb.ORDER_STRICT}
_ORDER_NAMES: Final = {number: name for name, number in _ORDERS.items()}


class WorkerOptions(NamedTuple):
    """The settings that a worker sends to brokers."""

    group: str
    worker_id: str
    retries: Sequence[float] | None = None
    order: str = "none"
    rate: float | None = None
    keyless_order: bool = True
    """Whether messages without a key wait for each other, as if they had the same key."""
    dead_letters: bool = False
    """Whether the worker takes the dead letters of its topics, instead of the topics."""
    fair: str = ""


class WorkerStreams:
    """The streams of one worker. `progress` is called whenever messages have come or outcomes are durable,
    and `cancelled` when messages were cancelled.
    """

    def __init__(
        self,
        connection: Connection,
        prefetcher: Prefetcher,
        topics: Sequence[str],
        options: WorkerOptions,
        progress: Callable[[], None],
        *,
        cancelled: Callable[[], None] = lambda: None,
    ) -> None:
        self._connection = connection
        self._prefetcher = prefetcher
        self._topics = topics
        self._group = options.group
        self._wants_dead_letters = options.dead_letters
        self._worker = pb.Worker(
            group=options.group,
            worker_id=options.worker_id,
            concurrency=prefetcher.concurrency,
            order=_ORDERS[options.order],
            rate=options.rate or 0.0,
            follows_order=True,
            takes_recalls=True,
            keyless_free=not options.keyless_order,
            fair=options.fair,
            process="{}-{}".format(*this_process.host_and_pid()),
        )
        if options.retries is not None:
            self._worker.retries.SetInParent()
            self._worker.retries.delays_ms.extend(round(1000 * delay) for delay in options.retries)
        self._progress = progress
        self._cancelled = cancelled
        self._tasks = Tasks("worker")
        self._writers: dict[Stream, MessageWriter] = {}
        self._gathering: dict[Stream, bool] = {}
        """The streams that are pausing between two requests. True: the long pause applies; False: the short
        one.
        """
        self._resting: set[Stream] = set()
        """The pausing streams that have had nothing to send yet. They set no timer until `wake` or
        `hurry`.
        """
        self.are_acks_idle = False
        """Whether acknowledgements may wait for IDLE_ACKS_SECONDS, because a lost one repeats no work."""
        self._wake = asyncio.Event()
        """Wakes the supervisor."""
        self._loop = connection.loop
        self._view_changed: asyncio.Future[None] = self._loop.create_future()
        """Completed, and then replaced, at each change of the metadata. The streams' tasks wait for it."""
        self._closing = False
        self._redriven: dict[str, None] = {}
        """The topics for which a broker has reported redriven dead letters, so that the worker subscribes to
        their dead-letter topics too (rule Q10).
        """
        self.last_error: MillpondError | None = None
        """Why no messages come from some partition."""
        self.refusal: MillpondError | None = None
        """Why no message will ever come, for example because the group's name belongs to consumers."""
        self.heard_at = self._loop.time()
        """When the worker was last connected to every leader."""
        self.settled_at = self._loop.time()
        """When an outcome last became durable, or none was waiting for that."""
        self.missing: list[str] = []
        """The worker's topics that no longer exist."""
        self._unfair_reason = ""
        """Why the worker does not get the fair turns that it asks for."""
        self._warned_at = -WARN_AGAIN_SECONDS
        self._prefetch_timer: asyncio.TimerHandle | None = None
        self.pulse: Pulse | None = None
        """The heartbeat that tells the watchdog that the event loop runs."""

    def start(self) -> None:
        """Begin to take messages."""
        self._tasks.keep(self._supervise, "work")
        self._tasks.keep(self._watch_metadata, "work-metadata")

    def wake(self) -> None:
        """Wake the writers, because handlers have room or there are outcomes to send."""
        for stream in self._writers:
            # A stream that pauses with a timer sends when that fires.
            if stream in self._resting or stream not in self._gathering:
                self._resting.discard(stream)
                self._writers[stream].wake()

    def hurry(self) -> None:
        """Wake the writers for an urgent request, which waits only for the short pause."""
        for stream in self._writers:
            self._hurry(stream)

    def _hurry(self, stream: Stream) -> None:
        self._resting.discard(stream)
        if self._gathering.get(stream):
            self._gathering[stream] = False  # cut the long pause short
        elif stream in self._gathering:
            return  # the timer of the short pause is set already
        self._writers[stream].wake()

    async def close(self) -> None:
        """End all streams and tasks."""
        self._closing = True
        self.hurry()
        if self._prefetch_timer is not None:
            self._prefetch_timer.cancel()
        await until_ended(self._writers, self._wake, 2 * HALF_CLOSE_SECONDS)
        await self._tasks.stop()

    async def _watch_metadata(self) -> None:
        """Wake the supervisor whenever the metadata change, so that new partitions are subscribed at once."""
        while not self._closing:
            await self._connection.changed()
            changed = self._view_changed
            self._view_changed = self._loop.create_future()
            changed.set_result(None)
            self._wake.set()

    # --- partitions -----------------------------------------------------------------------------------

    async def _supervise(self) -> None:
        """Keep all partitions subscribed, release messages that wait too long, and start those that
        are due.
        """
        prefetcher = self._prefetcher
        planned_view: ClusterView | None = None
        while not self._closing:
            has_news = self._connection.view is not planned_view or self._wake.is_set()
            planned_view = self._connection.view
            may_subscribe = has_news or not prefetcher.is_connected
            self._wake.clear()
            now = self._loop.time()
            if self.pulse is not None:
                self.pulse.beat()
            if may_subscribe:
                self._subscribe(now)
            check_at = now + self._seconds_until_next_check(now)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(check_at):
                    await self._wake.wait()
            now = self._loop.time()
            if prefetcher.has_suspects:
                self._progress()  # a suspect may have waited for HOLD_SECONDS, and can start now
            if now < check_at + LATE_SECONDS:
                prefetcher.give_back(now)
            if prefetcher.is_ordered:
                prefetcher.begin(now)
            if prefetcher.ready:
                self._progress()
            self._update_health_and_warn(now)

    def _subscribe(self, now: float) -> None:
        """Subscribe to the partitions that have no subscription, and open the streams that they need."""
        for tier in self._prefetcher.tiers:
            for stream in tier.plan(self._connection.view, self._topics_of_tier(tier), now):
                self._writers[stream] = MessageWriter(self._requests(stream))
                running = self._tasks.start(self._run(stream), f"work-{stream.broker}")
                running.add_done_callback(partial(self._on_stream_ended, stream))
            if any(stream.start for stream in tier.streams.values()):
                self.hurry()

    def _seconds_until_next_check(self, now: float) -> float:
        if self._prefetcher.ready:
            return POLL_SECONDS
        partitions = (partition for tier in self._prefetcher.tiers for partition in tier.partitions.values())
        times = [
            partition.retry_at
            for partition in partitions
            if partition.broker is None and partition.retry_at > now
        ]
        return max(0.001, min([IDLE_POLL_SECONDS, *(at - now for at in times)]))

    def _topics_of_tier(self, tier: Tier) -> dict[str, bool]:
        """Return a tier's topic names, each with whether only its redriven dead letters are wanted."""
        known = self._connection.view.topics
        names = topics_of(self._topics, tier.priority, known)
        if self._wants_dead_letters:
            return dict.fromkeys(dead_letters_of(names, known), False)
        redriven = dead_letters_of((name for name in names if name in self._redriven), known)
        return dict.fromkeys(names, False) | dict.fromkeys(redriven, True)

    def _update_health_and_warn(self, now: float) -> None:
        """Update the health timestamps, and warn of deleted topics and unreachable leaders."""
        missing = [name for name in self._topics if name not in self._connection.view.topics]
        for name in set(missing).difference(self.missing):
            _log.warning("topic %r was deleted; a worker of group %r waits for it", name, self._group)
        self.missing = missing
        unfair = self._why_unfair()
        if unfair and unfair != self._unfair_reason:
            _log.warning("a worker of group %r goes on, but %s", self._group, unfair)
        self._unfair_reason = unfair
        if self._prefetcher.is_settled:
            self.settled_at = now
        if self._prefetcher.is_connected:
            self.heard_at = now
        elif now - self.heard_at >= WARN_AFTER_SECONDS and now - self._warned_at >= WARN_AGAIN_SECONDS:
            self._warned_at = now
            reason = self.last_error or "some of its partitions have no leader"
            _log.warning("a worker of group %r gets no messages: %s; trying again", self._group, reason)

    def _why_unfair(self) -> str:
        if self._worker.fair not in ("", "key") and self._prefetcher.is_ordered:
            return "there are no fair turns by a header, because the queue has an order"
        return ""

    # --- streams --------------------------------------------------------------------------------------

    def _on_stream_ended(self, stream: Stream, _task: asyncio.Task[None]) -> None:
        del self._writers[stream]
        self._gathering.pop(stream, None)
        self._resting.discard(stream)
        stream.tier.lost(stream, self._loop.time(), random.random())  # noqa: S311 - spreads attempts
        self._wake.set()

    async def _run(self, stream: Stream) -> None:
        try:
            link = self._connection.link(stream.broker)
            error = await self._stream(link, stream)
        except MillpondError as failed:
            error = failed
        self.last_error = error or self.last_error
        # Another stream would be refused too.
        if isinstance(error, Unauthenticated | Forbidden) or stays_read_only(error):
            self.refusal = error
        self._progress()

    async def _stream(self, link: Link, stream: Stream) -> MillpondError | None:
        """Run one stream until it ends, or its broker is silent or replaced. Return the error, if any."""
        arrive = partial(self._arrive, stream, list[pb.WorkResponse]())
        async with StreamPump(self._tasks, link, QUEUES, "Work", arrive) as pump:
            pump.start_writer(self._writers[stream])
            while pump.is_running:
                if stream.is_deserted(self._connection.view):
                    return ClusterUnavailable(tried={link.address: "the cluster has lost touch with it"})
                stream.heard_at = max(stream.heard_at, pump.progress_at)
                if stream.is_silent(self._loop.time()):
                    return InternalError(reason=f"broker {stream.broker} does not answer pings")
                # A ping must not be late, or messages could not begin until its pong (rule Q2).
                ping_in_s = stream.pinged_at + IDLE_PING_SECONDS - self._loop.time()
                wait_s = min(IDLE_POLL_SECONDS, ping_in_s + 0.001) if ping_in_s > 0 else IDLE_POLL_SECONDS
                due = self._loop.time() + wait_s
                await pump.wait(self._view_changed, timeout=wait_s)
                # If the wait ended late, the program has blocked the event loop. Nothing could be heard in
                # that time, so it does not count as the broker's silence.
                stream.heard_at += max(0.0, self._loop.time() - due)
                self._writers[stream].flush()  # a ping may be due
            return await pump.result()

    def _requests(self, stream: Stream) -> Messages:
        """Yield a stream's requests: who the worker is, then what the prefetcher has, and `done` at
        the end.
        """
        prefetcher = self._prefetcher
        now = self._loop.time
        self._worker.weight = stream.tier.weight
        yield pb.WorkRequest(worker=self._worker).SerializeToString()
        while not self._closing:
            ready_before = prefetcher.ready
            request = prefetcher.request(stream, now())
            # With an order, collecting outcomes can make messages ready, and so can the passing of time.
            if request.outcomes or prefetcher.ready > ready_before:
                self._progress()
            if request:
                yield _encode_request(request).SerializeToString()
                yield from self._pause_between_requests(stream)
            elif prefetcher.is_hungry:
                hungry_until = now() + HUNGRY_SECONDS
                yield hungry_until
                if now() >= hungry_until:
                    self.wake()  # the broker that was asked has sent nothing, so others may get credit
            else:
                yield None
        yield pb.WorkRequest(done=True).SerializeToString()

    def _pause_between_requests(self, stream: Stream) -> Generator[float | None, None, None]:
        """Pause after a request, so that the next one carries more."""
        if stream.tier.is_ordered and stream.has_successors:
            return  # a successor starts only when the next request collects the outcome before it
        now = self._loop.time
        pace = self._prefetcher.pace
        _, short_s, long_s = next(row for row in GATHER_SECONDS if pace >= row.pace_min)
        would_run_dry = stream.credit + self._prefetcher.ready < pace * short_s
        if would_run_dry:
            short_s = GATHER_SECONDS[-1].short_s
        if stream.tier.is_fair:
            short_s = FAIR_GATHER_SECONDS
        began = now()
        if self.are_acks_idle:
            long_s = _idle_acks_seconds(stream, pace, began)
        is_hurried = self._closing or self._prefetcher.inbox.is_hurried or stream.start
        self._gathering[stream] = not (is_hurried or _holds_up_messages(stream))
        may_rest = self._gathering[stream] and not stream.tier.has_backlog
        if may_rest and self._prefetcher.inbox.is_empty:
            self._resting.add(stream)
            yield None
            self._resting.discard(stream)
        while True:
            pause_s = long_s if self._gathering[stream] else short_s  # `hurry` may shorten it meanwhile
            until = began + pause_s
            if now() >= until:
                break
            yield until
        del self._gathering[stream]

    def _arrive(self, stream: Stream, delayed: list[pb.WorkResponse], response: pb.WorkResponse) -> None:
        """Receive a response. If its messages could not begin, delay it and the later ones until a recent
        pong (rule Q2).

        On a slow link the pongs queue behind the messages. Released messages would be sent again, and so keep
        every pong late. Delayed ones free no credit, so the link drains.
        """
        stream.heard_at = self._loop.time()
        stream.is_answered = True
        if delayed or response.leased:
            is_late = bool(delayed) or stream.is_unconfirmed(lease.handle for lease in response.leased)
            delayed.append(response)
            if is_late and not (response.ended or stream.is_recent(response.pong)):
                return
        for each in delayed or (response,):
            self._receive(stream, each)
        delayed.clear()

    def _receive(self, stream: Stream, response: pb.WorkResponse) -> None:
        """Pass one response of a broker to the prefetcher, and wake those who wait for its contents."""
        prefetcher = self._prefetcher
        tier = stream.tier
        now = Now(self._loop.time(), time.time() * 1000)
        if response.pong and response.pong == stream.ping:
            stream.confirmed_at = stream.pinged_at

        # Confirmations come before leases, because the same response may lease a released message again.
        if response.settled:
            self.settled_at = stream.unconfirmed_since = now.s
        for settled in response.settled:
            lost: Sequence[tuple[int, int]] = ()
            if settled.lost:
                lost = _decode_ranges(settled.lost)
                _log_lost_outcome(stream, settled.number, lost)
            dead = _decode_ranges(settled.dead) if settled.dead else ()
            recalled = _decode_ranges(settled.recalled) if settled.recalled else ()
            tier.answered(stream, Settled(settled.number, lost, dead, recalled), now.s)

        ready_before = prefetcher.ready
        for lease in response.leased:
            slot = lease.slot if lease.HasField("slot") else None
            leased = Leased(
                lease.handle,
                lease.ticket,
                lease.start,
                lease.end,
                lease.failures,
                lease.batches,
                deaths=lease.deaths,
                ttl_ms=lease.ttl_ms,
                order=_ORDER_NAMES[lease.order],
                is_last=lease.last,
                is_fresh=lease.fresh,
                slot=slot,
                is_spent=lease.spent,
                is_fair=lease.fair,
                is_redriven=lease.redriven,
            )
            if leased.deaths:
                _log_leased_again(stream, leased)
            prefetcher.leased(stream, leased, now)
        if response.returned:
            tier.returned(stream, response.returned)

        if response.leased:
            # Gaps and markers of transactions use up credit, but make no message ready. So no handler will
            # cause the request that settles them and grants new credit.
            needs_request = prefetcher.ready == ready_before or response.returned
            if needs_request or (_holds_up_messages(stream) and stream in self._gathering):
                self._hurry(stream)
        self._receive_notices(stream, response, now.s)
        if response.pong:
            stream.confirm(response.pong)
        if response.leased or response.settled:
            self._progress()
            if self._prefetch_timer is None:
                self._prefetch_timer = self._loop.call_later(AHEAD_SECONDS, self._check_prefetched)

    def _receive_notices(self, stream: Stream, response: pb.WorkResponse, now: float) -> None:
        if response.cancelled:
            for cancelled in response.cancelled:
                self._prefetcher.cancel(stream, cancelled.handle, cancelled.ticket, cancelled.offset)
            self._cancelled()
        if response.missed:
            self._warn_of_missed(stream, response.missed)
        for ended in response.ended:
            stream.tier.ended(stream, ended.handle, now, random.random())  # noqa: S311 - spreads attempts
            self.last_error = error_of(ended.error)
            is_abandoned = isinstance(self.last_error, OffsetOutOfRange) and self.last_error.remedy
            is_rejected = is_abandoned or isinstance(self.last_error, InvalidRequest | Forbidden)
            if is_rejected or stays_read_only(self.last_error):
                self.refusal = self.last_error
                self._progress()
            self._wake.set()
        for handle in response.redriven:
            if (partition := stream.partitions.get(handle)) is not None:
                self._redriven[partition.key.topic] = None
                self._wake.set()

    def _warn_of_missed(self, stream: Stream, counts: Mapping[int, int]) -> None:
        """Warn of messages that were gone before the first worker came (rule Q12). `counts`: by handle."""
        for handle, count in counts.items():
            if (partition := stream.partitions.get(handle)) is not None:
                _log.warning(
                    "up to %d messages of %s-%d were removed before the first worker of group %r came;"
                    " retention keeps messages for a queue once it exists, as after `millpond queue alter`",
                    count,
                    partition.key.topic,
                    partition.key.partition,
                    self._group,
                )

    def _check_prefetched(self) -> None:
        """Wake the supervisor if prefetched messages may have waited too long."""
        self._prefetch_timer = None
        if self._prefetcher.ready:
            self._wake.set()


def _idle_acks_seconds(stream: Stream, pace: float, now: float) -> float:
    """How long acknowledgements gather if a lost one repeats no work."""
    is_broker_unhurried = stream.sent and now - stream.unconfirmed_since >= UNHURRIED_SECONDS
    if stream.tier.has_backlog or not is_broker_unhurried:
        return IDLE_ACKS_SECONDS
    half_credit_s = stream.credit / (2 * pace) if pace else math.inf  # the same request renews the credit
    return max(IDLE_ACKS_SECONDS, min(UNHURRIED_SECONDS, half_credit_s))


def _holds_up_messages(stream: Stream) -> bool:
    """Whether messages may be waiting for the stream's next request: at the broker for credit, or here for
    the outcomes that the request collects.
    """
    return not stream.credit or stream.tier.is_ordered or bool(stream.tier.suspects)


def _log_lost_outcome(stream: Stream, number: int, lost: Sequence[tuple[int, int]]) -> None:
    """Log that the outcome with this number came too late for some ranges, if work was done on them."""
    sent = stream.sent.get(number)
    if sent is None:
        return
    partition, outcome = sent
    if outcome.verdict not in _NO_WORK_DONE:
        _log_lost_leases(partition, lost)


def _log_leased_again(stream: Stream, leased: Leased) -> None:
    """Log the messages of a new lease that the worker still holds under an earlier, lost one.

    The answer to their outcome would show the loss too, but the new attempt may hold that answer up.
    """
    partition = stream.partitions.get(leased.handle)
    if partition is None:
        return
    held = (part for lease in partition.leases.values() for part in lease.held)
    overlaps = [(max(start, leased.start), min(end, leased.end)) for start, end in held]
    _log_lost_leases(partition, overlaps)


def _log_lost_leases(partition: Partition, ranges: Sequence[tuple[int, int]]) -> None:
    """Log that brokers have taken these messages from the worker. Empty ranges are ignored."""
    offsets = [offset for start, end in ranges for offset in range(start, end)]
    if not offsets:
        return
    and_more = ""
    if len(offsets) > 1:
        and_more = f" and {len(offsets) - 1} more"
    _log.warning(
        "the lease of message %s-%d-%d%s was lost, so its outcome does not count, and it is delivered"
        " again; the worker was out of touch, or a handler held up the whole process",
        partition.key.topic,
        partition.key.partition,
        offsets[0],
        and_more,
    )


def _decode_ranges(ranges: Iterable[pb.OffsetRange]) -> list[tuple[int, int]]:
    return [(offsets.start, offsets.end) for offsets in ranges]


def _encode_request(request: Request) -> pb.WorkRequest:
    return pb.WorkRequest(
        start=[
            pb.WorkStart(
                handle=subscription.handle,
                topic_id=subscription.topic_id,
                partition=subscription.partition,
                held=[
                    pb.HeldMessages(ticket=ticket, start=start, end=end)
                    for ticket, start, end in subscription.held
                ],
                redriven_only=subscription.is_redriven,
                leader_epoch=subscription.leader_epoch,
            )
            for subscription in request.start
        ],
        credit=request.credit,
        credit_bytes=request.credit_bytes,
        settlements=[
            pb.Settlement(
                number=number,
                handle=handle,
                ticket=outcome.lease.ticket,
                start=outcome.start,
                end=outcome.end,
                verdict=_VERDICTS[outcome.verdict],
                delay_ms=None if outcome.delay is None else round(1000 * outcome.delay),
                reason=outcome.reason,
                unstarted=outcome.is_unstarted,
                limit=None if outcome.limit is None else pb.Limit(**outcome.limit._asdict()),
            )
            for number, handle, outcome in request.outcomes
        ],
        ping=request.ping,
        revoke=request.revoke,
        awaited=request.is_awaited,
    )
