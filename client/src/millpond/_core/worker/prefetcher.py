"""A worker's buffers: messages to be handled, by priority, and outcomes to be sent.

`Prefetcher` decides how many messages to ask for, and which one is next. It has a `Tier` for each priority,
with the streams on which the messages arrive.

A prefetched message is leased, so no other worker can have it. The worker therefore asks only for what its
handlers can start within AHEAD_SECONDS at their recent pace, and releases messages if the handlers slow down.

`_transport/worker/message_source.py` takes messages from it, and `_transport/worker/streams.py` sends its
requests and passes on the answers. Both do so on the event loop. Times are seconds of that loop's clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import ceil
from typing import Any, Final

from millpond._core.consumer.record_batch import Reading
from millpond._core.worker.lease import Inbox, Lease, Loop, Outcome
from millpond._core.worker.messages import REASON_CHARACTERS_MAX, Message, Verdict
from millpond._core.worker.ready import Now, lease_of
from millpond._core.worker.tier import DONE, HUNGRY_SECONDS, REFILL, Leased, Request, Stream, Tier
from millpond.wire.ranges import ranges_of
from millpond.wire.turns import STARVATION_SECONDS

AHEAD_SECONDS: Final = 0.2
"""The worker prefetches what its handlers can start within this time. Messages that have waited longer are
released, so that other workers get them, unless SOON_SECONDS applies. The pace is measured over this time
too.
"""
SOON_SECONDS: Final = 5.0
"""Messages that handlers will start within this time, at their current pace, are kept. Released messages must
be leased again one by one, so a brief stall must not release thousands. The pace of handlers that hang falls
to zero within a second or two.
"""
HOLD_SECONDS: Final = 30.0
"""How long a suspected message waits for other handlers to finish before it starts anyway."""
AHEAD_MAX: Final = 20_000
"""The most messages that are prefetched."""
FAIR_AHEAD_MAX: Final = 32
"""The most that are prefetched with fair turns (rule Q19). A new key's first message waits behind
them all.
"""
READY_BYTES_MAX: Final = 8 << 20
"""Once the ready messages of all tiers take this many bytes, only tiers without any ask for more.

Messages that wait behind their key do not count, because the messages of other keys must still arrive.
Brokers bound those (rule Q18).
"""
CREDIT_BYTES: Final = 12 << 20
"""The credit in bytes of all streams together, in equal parts. One stream gets at most READY_BYTES_MAX."""

DEFAULT_WEIGHTS: Final = {"normal": 1.0}


class Prefetcher:
    """Prefetches messages for a worker. `wake` is called, in any thread, when there are outcomes to send."""

    def __init__(
        self,
        concurrency: int,
        reading: Reading,
        *,
        loop: Loop,
        wake: Callable[[], None],
        hurry: Callable[[], None] | None = None,
        weights: Mapping[str, float] = DEFAULT_WEIGHTS,
        order: str = "none",
        keyless_order: bool = True,
    ) -> None:
        """`hurry`: see `Inbox`. `weights`: the weight of each priority, the most urgent first."""
        self.concurrency = concurrency
        self.handlers = concurrency
        """How many of its handlers the worker wants to use at present."""
        self._boottime = loop.boottime
        self.inbox = Inbox(loop, wake, hurry or wake)
        self.tiers = [
            Tier(priority, weight, reading, self.inbox, order, keyless_order=keyless_order)
            for priority, weight in weights.items()
        ]
        self.is_paused = False
        """Whether no more messages are wanted."""
        self.looks_ahead = True
        """Whether messages are wanted before a handler is free for them."""
        self.asked = 0
        """How many messages the waiting calls of `poll` want in all, which may exceed `concurrency`."""
        self.waiting = 0
        """How many handlers or loops wait for a message."""
        self._is_suspended = False
        """Whether prefetched messages were released since the program last waited for a message. No more are
        asked for until it waits again, or they would only be released again.
        """
        self._taken_outside_ready = 0
        """How many messages were taken that no `Tier.taken` counts: suspects, and messages that were released
        while they waited behind their key.
        """
        self._settled = 0
        """How many outcomes were collected so far."""
        self.outcomes: Counter[str] = Counter()
        """The number of messages with each verdict."""
        self._pace = 0.0
        """The recent rate of messages taken, per second."""
        self._pace_baseline = 0
        """`_taken` when the pace was last measured, plus the ready messages that were released since."""
        self._pace_updated_at = 0.0
        self._only_tier: Tier | None = None
        """If not None, no other tier has ready messages, so `take` need not choose."""
        self.has_suspects = False
        """Whether there may be messages that several workers have died with."""
        self._running_suspect: Message[Any, Any] | None = None
        """The suspect that was taken last. No other message starts before it has an outcome."""
        self._held_since: float | None = None
        """Since when the next suspect has waited for running handlers to finish. Nothing starts meanwhile."""
        self._tier_to_ask: Tier | None = None
        """The tier with a backlog that gets the next credit, while handlers are too slow to
        prefetch for all.
        """
        self._overdue_tier: Tier | None = None
        """The tier that is next whatever its weight; see STARVATION_SECONDS."""
        self._overdue_after_served = 0
        """How many messages must have reached handlers before another tier can be overdue."""

    # --- what handlers do -----------------------------------------------------------------------------

    def take(self, clock: Callable[[], float]) -> Message[Any, Any] | None:
        """Return a handler's next message, or None. Messages past their time to live are expired and skipped.
        Those whose lease may have ended are released (rule Q2).

        This runs for every message. `clock` is called only if the message can expire, or if there are
        suspects.
        """
        if self.has_suspects:
            return self._take_with_suspects(clock)
        while True:
            tier = self._only_tier
            if tier is None or not tier.ready.count:
                tier = self._next_tier()
                if tier is None:
                    return None
            ready = tier.ready
            if not ready.made:
                ready.fill()
            message = ready.made.popleft()  # as `Ready.popleft`, without its call for each message
            ready.count -= 1
            tier.taken += 1
            if tier is self._tier_to_ask:  # it has had its turn
                self._tier_to_ask = self._overdue_tier = None
            if self._boottime() >= message.lease.held_until():
                message.put_back()
                continue
            if not ready.may_expire or message.expires_at is None:
                return message
            if clock() < message.expires_at:
                return message
            message.expire()

    def _take_with_suspects(self, clock: Callable[[], float]) -> Message[Any, Any] | None:
        """Take a message while there are suspects. A suspect is handled alone, so that no other message is
        affected if it kills this worker too (rule Q6).
        """
        if self._running_suspect is not None and self._running_suspect.outcome is None:
            return None
        self._running_suspect = None
        tier = next((tier for tier in self.tiers if tier.suspects), None)
        if tier is None:
            self.has_suspects = False
            return self.take(clock)
        now = clock()
        if self._held_since is None:
            self._held_since = now
        if self.working and now - self._held_since < HOLD_SECONDS:
            return None
        self._held_since = None
        while tier.suspects:
            suspect = tier.suspects.popleft()
            self._taken_outside_ready += 1
            if suspect.may_begin:
                self._running_suspect = suspect
                return suspect
            suspect.put_back()
        return self.take(clock)

    def _next_tier(self) -> Tier | None:
        """Choose among the tiers with ready messages, by weighted round robin."""
        tiers = [tier for tier in self.tiers if tier.ready.count]
        if not tiers:
            return None
        if len(tiers) == 1:
            self._only_tier = tiers[0]
            return self._only_tier
        if self._overdue_tier in tiers:
            return self._overdue_tier
        # Each tier earns its weight, and the richest pays the sum of all. That spreads the turns evenly.
        for tier in tiers:
            tier.turn += tier.weight
        best = max(tiers, key=lambda tier: tier.turn)
        best.turn -= sum([tier.weight for tier in tiers])
        return best

    def leased(self, stream: Stream, leased: Leased, now: Now) -> None:
        """Handle a lease from a broker."""
        stream.tier.leased(stream, leased, now)
        if stream.tier is not self._only_tier:
            self._only_tier = None
        self.has_suspects = self.has_suspects or bool(stream.tier.suspects)
        if self.is_paused:  # the messages were in flight; other workers must not wait for them
            self._release_all(stream.tier)

    @property
    def ahead_max(self) -> int:
        """How many messages a runner may take before its handlers are free for them.

        Taken messages no longer count as ready, so this bounds their memory, or with fair turns their number.
        """
        tiers = [tier for tier in self.tiers if tier.ready.count]
        if any(tier.is_fair for tier in tiers):
            return FAIR_AHEAD_MAX // 4
        mean_sizes = [tier.ready.size_bytes() // tier.ready.count for tier in tiers]
        return READY_BYTES_MAX // max([1, *mean_sizes])

    def cancel(self, stream: Stream, handle: int, ticket: int, offset: int) -> None:
        """Handle a broker's notice that a message was cancelled. If it has not started, it never does."""
        if (message := stream.tier.cancel(stream, handle, ticket, offset)) is not None:
            stream.tier.taken += 1
            message.put_back()

    @property
    def ready(self) -> int:
        """The number of messages that may start."""
        count = 0
        for tier in self.tiers:
            count += tier.ready.count
            if tier.suspects:
                count += len(tier.suspects)
        return count

    @property
    def _taken(self) -> int:
        """The number of messages that the program got, or that were settled without it."""
        return self._taken_outside_ready + sum([tier.taken for tier in self.tiers])

    @property
    def working(self) -> int:
        """The number of messages that the program has taken, and neither settled nor deferred."""
        return self._taken - self._settled - len(self.inbox.deferred)

    def give_back(self, now: float, *, all_of_them: bool = False) -> None:
        """Release messages that have waited too long for a handler. Keep those that handlers will start soon
        at their current pace, since other workers would get them no earlier.

        `all_of_them`: release every message that has not started.
        """
        self._update_pace(now)
        starting_soon = self._pace * SOON_SECONDS
        for tier in self.tiers:
            is_late = now - tier.waits_since(now) >= AHEAD_SECONDS
            has_surplus = is_late and tier.ready.count > starting_soon
            if not (all_of_them or has_surplus):
                continue
            tier.revoke()  # otherwise the brokers would send them again
            self._is_suspended = True
            if all_of_them:
                self._release_all(tier)
            while tier.ready.count > starting_soon and now - tier.waits_since(now) >= AHEAD_SECONDS:
                self._release_next(tier)

    def _release_next(self, tier: Tier) -> None:
        self._pace_baseline += 1  # a released message does not count towards the pace
        tier.released += 1
        tier.taken += 1
        tier.ready.popleft().put_back()

    def _release_all(self, tier: Tier) -> None:
        """Release all messages of a tier that have not started: ready ones, suspects, and those
        behind a key.
        """
        while tier.ready.count:
            self._release_next(tier)
        while tier.suspects:
            self._taken_outside_ready += 1
            tier.suspects.popleft().put_back()
        for partition in tier.partitions.values():
            if partition.order is None:
                continue
            for message in partition.order.remove_all():
                self._taken_outside_ready += 1
                message.put_back()

    # --- outcomes -------------------------------------------------------------------------------------

    def collect(self, now: float) -> None:
        """Move the outcomes that handlers gave from the inbox to their partitions, from where they are sent.

        Equal outcomes of consecutive messages of a lease are merged.
        """
        # Threads may add to the inbox meanwhile. The flags are cleared first, so that they signal again, and
        # each loop takes only what was there when it began.
        self.inbox.is_woken = self.inbox.is_hurried = False
        for _ in range(len(self.inbox.leases)):
            self._collect_acknowledged(self.inbox.leases.popleft())
        # Keep only the deferred messages that still have no outcome.
        deferred = self.inbox.deferred
        for _ in range(len(deferred)):
            message = deferred.popleft()
            if message.outcome is None:
                deferred.append(message)
        # Group the other outcomes. A key has the fields of an `Outcome`, without `start` and `end`.
        messages = self.inbox.messages
        offsets_by_outcome: dict[tuple[Any, ...], list[int]] = {}
        previous_key: tuple[Any, ...] | None = None
        offsets: list[int] = []
        for _ in range(len(messages)):
            message = messages.popleft()
            verdict = message.outcome
            reason = message.reason[:REASON_CHARACTERS_MAX]
            key = message.lease, verdict, message.delay, reason, message.is_unstarted, message.limit
            if key != previous_key:
                previous_key = key
                offsets = offsets_by_outcome.setdefault(key, [])
            # `message[2]` is the offset, by index for speed.
            offsets.append(message[2] + lease_of(message).shift)
            self._settled += 1
            if verdict is not None:
                self.outcomes[verdict.value] += 1
        for (lease, verdict, *details), equal_offsets in offsets_by_outcome.items():
            assert isinstance(lease, Lease), "it came from a broker"
            lease.partition.outcomes += [
                Outcome(lease, start, end, verdict, *details) for start, end in ranges_of(equal_offsets)
            ]
            # A message that may be redelivered goes on blocking its key; see `Tier.answered`.
            if lease.partition.order is not None and verdict in DONE:
                for offset in equal_offsets:
                    lease.partition.order.settled(offset)
        if self.is_ordered:
            self.begin(now)

    def _collect_acknowledged(self, lease: Lease) -> None:
        """Add a lease's new acknowledgements to its partition's outcomes, extending the last one if
        possible.
        """
        partition = lease.partition
        offsets = lease.collect()
        count = len(offsets)
        outcomes = partition.outcomes
        self._settled += count
        self.outcomes["ack"] += count
        ranges: Iterable[tuple[int, int]]
        if count == 1:  # saves the call of `ranges_of`
            ranges = [(offsets[0], offsets[0] + 1)]
        else:
            ranges = ranges_of(offsets)
        for start, end in ranges:
            if outcomes and outcomes[-1].lease is lease:
                previous = outcomes[-1]
                if previous.end == start and previous.verdict == Verdict.ACK:
                    outcomes[-1] = Outcome(lease, previous.start, end, Verdict.ACK)
                    continue
            outcomes.append(Outcome(lease, start, end, Verdict.ACK))
        if partition.order is not None:
            for offset in offsets:
                partition.order.settled(offset)

    @property
    def is_ordered(self) -> bool:
        """Whether the messages of some partition have an order."""
        return any(tier.is_ordered for tier in self.tiers)

    def begin(self, now: float) -> None:
        """In ordered partitions, mark as ready the messages that are not blocked by earlier ones."""
        self._only_tier = None
        for tier in self.tiers:
            for partition in tier.partitions.values():
                if partition.order is not None:
                    tier.begin(partition, now)
            self.has_suspects = self.has_suspects or bool(tier.suspects)

    # --- what is asked for ----------------------------------------------------------------------------

    def request(self, stream: Stream, now: float) -> Request:
        """Return the next request of a stream: its subscriptions, the outcomes so far, and new credit."""
        self.collect(now)
        tier = stream.tier
        room = self._prefetch_capacity(stream.tier, now)
        stream_count = ready_bytes = 0
        for any_tier in self.tiers:
            if any_tier.streams:
                stream_count += len(any_tier.streams)
                ready_bytes += any_tier.ready.size_bytes()
        credit_bytes = min(READY_BYTES_MAX, CREDIT_BYTES // max(1, stream_count))
        if ready_bytes >= READY_BYTES_MAX and tier.ready.count:
            room = 0
        return tier.request(stream, room, credit_bytes, now)

    def hurry(self) -> None:
        """Have brokers store at once the outcomes that are not durable yet."""
        for tier in self.tiers:
            for partition in tier.partitions.values():
                partition.is_awaited = bool(partition.leases)
        self.inbox.hurry()

    def _prefetch_capacity(self, tier: Tier, now: float) -> int:
        """How many messages brokers may send for a tier: as many as handlers can start soon.

        The tier's *window* is one message for each free handler that no other tier can supply, plus its share
        of the prefetch. Tiers that have messages share the prefetch by their weights. If a share is less than
        one message, the tiers with a backlog are asked in turn, and the other tiers may always receive one.
        """
        self._update_pace(now)
        if self.waiting or self.asked:
            self._is_suspended = False
        if self.is_paused or self._is_suspended:
            return 0
        free_handlers = max(self.asked, self.handlers - self.working)
        # This tier, and those that have messages here or at their brokers.
        competing = [other for other in self.tiers if other is tier or other.ready.count or other.has_backlog]
        ready_elsewhere = sum([other.ready.count for other in competing if other is not tier])
        has_spare_handlers = self.handlers < self.concurrency  # they would begin what is prefetched
        if has_spare_handlers or not self.looks_ahead:
            ahead_max = 0
        elif tier.is_fair:
            ahead_max = FAIR_AHEAD_MAX
        else:
            ahead_max = AHEAD_MAX
        # The 0.01 rounds a single message in AHEAD_SECONDS down to no prefetch, since it shows no pace.
        ahead = min(ahead_max, int(self._pace * AHEAD_SECONDS - 0.01))
        share = tier.weight / sum([other.weight for other in competing])

        # Brokers that have credit and leave free handlers waiting have no backlog any more.
        handlers_wait = free_handlers > 0 and not tier.ready.count
        if not (handlers_wait and tier.credit):
            tier.hungry_since = now
        elif now - tier.hungry_since >= HUNGRY_SECONDS:
            tier.has_backlog = False

        is_asked_in_turn = ahead * share < 1 and tier.has_backlog
        if is_asked_in_turn and tier is not self._next_tier_to_ask():
            return 0
        # A tier without messages keeps some credit, or the worker would never learn that it has got one.
        window_min = 1 if handlers_wait and not tier.has_backlog else 0
        window = max(window_min, free_handlers - ready_elsewhere) + ceil(ahead * share)
        room = window - tier.ready.count
        if room < window * REFILL:
            return 0
        return room

    def _update_pace(self, now: float) -> None:
        """Measure how fast messages are taken, at most once in AHEAD_SECONDS."""
        if now - self._pace_updated_at >= AHEAD_SECONDS:
            pace = (self._taken - self._pace_baseline) / (now - self._pace_updated_at)
            # The pace falls by half at most, since a process may be without processor time for a moment.
            self._pace = max(pace, self._pace / 2)
            self._pace_baseline = self._taken
            self._pace_updated_at = now
            self._find_overdue_tier(now)

    def _find_overdue_tier(self, now: float) -> None:
        """Let the tier go next whose messages have waited for STARVATION_SECONDS without a turn, if any."""
        for tier in self.tiers:
            served = tier.taken - tier.released
            has_messages = tier.ready.count or tier.has_backlog
            if served != tier.served or not has_messages:
                tier.served = served
                tier.served_at = now
                if tier is self._overdue_tier:
                    self._overdue_tier = None
        longest_waiting = min(self.tiers, key=lambda tier: tier.served_at)
        served_in_all = sum([tier.served for tier in self.tiers])
        may_choose = self._overdue_tier is None and served_in_all >= self._overdue_after_served
        if may_choose and now - longest_waiting.served_at >= STARVATION_SECONDS:
            self._tier_to_ask = self._overdue_tier = longest_waiting
            # The overdue tier's message, and one more. So with slow handlers, for which some tier is always
            # overdue, the weights still decide every other message.
            self._overdue_after_served = served_in_all + 2

    def _next_tier_to_ask(self) -> Tier:
        """Choose among the tiers with a backlog, by weighted round robin. There must be one.

        The choice stays until a handler takes a message of that tier, or the tier has no backlog any more.
        """
        if self._overdue_tier is not None and self._overdue_tier.has_backlog:
            self._tier_to_ask = self._overdue_tier
        if self._tier_to_ask is None or not self._tier_to_ask.has_backlog:
            tiers = [tier for tier in self.tiers if tier.has_backlog]
            for tier in tiers:
                tier.ask_turn += tier.weight
            self._tier_to_ask = max(tiers, key=lambda tier: tier.ask_turn)
            self._tier_to_ask.ask_turn -= sum([tier.weight for tier in tiers])
        return self._tier_to_ask

    @property
    def pace(self) -> float:
        """The recent rate of messages taken, per second."""
        return self._pace

    @property
    def is_hungry(self) -> bool:
        """Whether handlers are free while a tier has a backlog but no ready message.

        The tier's streams then check again after HUNGRY_SECONDS, when another broker may be asked.
        """
        has_room = self.asked > 0 or self.working < self.handlers
        if self.is_paused or self._is_suspended:
            return False
        return has_room and any(tier.is_hungry for tier in self.tiers)

    def may_have_backlog(self, now: float) -> bool:
        """Whether some broker has used up its credit, so that it may have more messages to send."""
        return any(
            tier.has_backlog or any(stream.may_have_backlog(now) for stream in tier.streams.values())
            for tier in self.tiers
        )

    # --- state ----------------------------------------------------------------------------------------

    @property
    def is_connected(self) -> bool:
        """Whether every partition is subscribed at a broker."""
        return all(
            partition.broker is not None for tier in self.tiers for partition in tier.partitions.values()
        )

    @property
    def is_settled(self) -> bool:
        """Whether every outcome is durable."""
        return self.inbox.is_empty and all(tier.is_settled for tier in self.tiers)
