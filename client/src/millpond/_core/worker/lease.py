"""Leases: messages that a worker received together, and which of their outcomes are durable.

An outcome takes this way:

1. The handler sets it on the message, in any thread. `Lease.settle` notes that in the worker's `Inbox`.
2. `Prefetcher.collect` empties the inbox on the event loop, and merges equal outcomes into ranges
   (`Outcome`).
3. `Tier.request` sends them. When the broker has stored them, `Tier.answered` calls `Lease.answered`.

Handlers' threads and the event loop share the inbox and the leases without a lock, so the order of
statements in `settle` and `collect` matters. Offsets are those of the leased partition; see `Lease.shift`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from millpond._core.receipts import Receipt
from millpond._core.worker.messages import Limit, Message, Verdict
from millpond.wire.errors import LeaseLost
from millpond.wire.ranges import OffsetSet, Range

if TYPE_CHECKING:
    from millpond._core.worker.tier import Partition


_ACK: Final = Verdict.ACK


class Loop(Protocol):
    """The event loop operations that leases use: creating futures, and waiting from another thread."""

    def new_future(self) -> Any:
        """Create a future."""

    def time(self) -> float:
        """Return the time on the loop's clock."""

    def boottime(self) -> float:
        """Return the time on a clock that also runs while the machine is suspended."""

    def wait(self, awaitable: Callable[[], Awaitable[None]], timeout: float | None) -> None:
        """Block a thread other than the loop's until the awaitable is done. Raises TimeoutError."""


@dataclass(slots=True)
class Subscription:
    """What the leases from one subscription to a partition share.

    A later subscription has its own, because a broker does not say which leases it lets a worker reclaim.
    """

    held_until: float
    """None of the leases can end before this `Loop.boottime` (rule Q2). Each pong moves it."""


class Inbox:
    """Outcomes that handlers have given, until the event loop collects them. Any thread may add to it."""

    def __init__(self, loop: Loop, wake: Callable[[], None], hurry: Callable[[], None]) -> None:
        """`wake` is called after an acknowledgement, and `hurry` after any other outcome or when a caller
        waits. Both may be called in any thread.
        """
        self.loop = loop
        self.messages: deque[Message[Any, Any]] = deque()
        """Messages with an outcome other than ack."""
        self.leases: deque[Lease] = deque()
        """Leases with newly acknowledged messages. Acknowledgements are the common case, so a lease gathers
        their offsets and is queued here only once.
        """
        self.deferred: deque[Message[Any, Any]] = deque()
        """Messages whose handlers have called `defer`. Each stays until `Prefetcher.collect` sees its
        outcome.
        """
        self._wake = wake
        self.is_woken = False
        """Whether `wake` was called since messages were collected last."""
        self._hurry = hurry
        self.is_hurried = False
        """Whether `hurry` was called since messages were collected last."""
        self.group = ""
        """The queue that the messages are from."""

    def wake(self) -> None:
        """Signal that there is something to send, unless that has already been signalled."""
        if not self.is_woken:
            self.is_woken = True
            self._wake()

    def hurry(self) -> None:
        """As `wake`, for something that must not wait for more outcomes to gather."""
        if not self.is_hurried:
            self.is_woken = self.is_hurried = True
            self._hurry()

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to be sent."""
        return not (self.messages or self.leases)


class Lease:
    """The messages from `start` up to `end` of a partition, which a broker has leased under one ticket.

    It implements `Holder`. A `Tier` creates the lease, and keeps it until all its outcomes are durable.
    `failures`: how many earlier attempts of its messages count as failed.
    """

    __slots__ = (
        "_acknowledged",
        "_durable",
        "_inbox",
        "_lost",
        "_waiting",
        "cancelled",
        "end",
        "failures",
        "fresh_until",
        "is_in_inbox",
        "is_last",
        "is_redriven",
        "is_suspect",
        "left",
        "message_bytes",
        "partition",
        "shift",
        "slot",
        "start",
        "subscription",
        "ticket",
    )

    def __init__(
        self, partition: Partition, inbox: Inbox, ticket: int, records: tuple[int, int], failures: int
    ) -> None:
        start, end = records
        self.partition = partition
        self.subscription = partition.subscription
        self.ticket = ticket
        self.start = start
        self.end = end
        self.failures = failures
        self.is_last = False
        """Whether a failure of this attempt is final."""
        self.is_redriven = partition.is_redriven
        """Whether the message is a redriven dead letter."""
        self.shift = 0
        """What to add to a message's offset to get its offset in `partition`. It is 0 except for a redriven
        dead letter, which is leased from the dead-letter topic but shows its original offset (rule Q10).
        """
        self.is_suspect = False
        """Whether several workers have died with these messages, so that each is handled alone (rule Q6)."""
        self.message_bytes = 0
        """An estimate of the memory that one of the messages takes."""
        self.fresh_until = -math.inf
        """Until this time on the loop's clock, it is certain that no handler has begun the messages under
        another lease (rule Q15). Minus infinity if that never was certain.
        """
        self.slot: int | None = None
        """The key of the limit for which the message has a slot."""
        self.cancelled: tuple[int, ...] = ()
        """The offsets that the broker has reported as cancelled."""
        self.left = end - start
        """The number of messages without a durable outcome."""
        self._inbox = inbox
        self.is_in_inbox = False
        """Whether the lease is in `Inbox.leases`."""
        self._acknowledged: list[int] = []
        """The messages' own offsets (without `shift`) that were acknowledged since the last `collect`."""
        self._durable = OffsetSet()
        """The offsets whose outcomes the broker has answered, including those in `_lost`."""
        self._lost: OffsetSet | None = None
        """Offsets whose outcomes arrived after the lease had ended."""
        self._waiting: dict[int, tuple[Any, Message[Any, Any]]] | None = None
        """By offset: the future with which callers await an outcome, and its message. None until there is
        such a caller.
        """

    @property
    def held(self) -> list[Range]:
        """The ranges without a durable outcome. The worker names them when it subscribes again (rule Q2)."""
        return list(self._durable.missing(self.start, self.end))

    def slot_key(self) -> int | None:
        """The key for which the lease came with a slot."""
        return self.slot

    def may_have_run(self) -> bool:
        """Whether a handler may have begun the messages under an earlier lease, or a later one."""
        return self._inbox.loop.time() >= self.fresh_until

    def held_until(self) -> float:
        """The `Loop.boottime` from which the lease may have ended."""
        return self.subscription.held_until

    def may_begin(self) -> bool:
        """Whether the lease cannot have ended yet (rule Q2)."""
        return self._inbox.loop.boottime() < self.held_until()

    def is_cancelled(self, message: Message[Any, Any]) -> bool:
        """Whether the broker has reported the message as cancelled."""
        # `message[2]` is the offset, by index for speed.
        return message[2] + self.shift in self.cancelled

    def defer(self, message: Message[Any, Any]) -> None:
        """Make room for another message, although this one has no outcome. May be called in any thread."""
        self._inbox.deferred.append(message)
        self._inbox.wake()

    def settle(self, message: Message[Any, Any]) -> None:
        """Queue a message's outcome to be sent to the broker. May be called in any thread."""
        # Store the outcome before signalling, so that a concurrent `collect` cannot miss it.
        if message.outcome is _ACK:
            self._acknowledged.append(message[2])  # the offset, by index for speed
            if self.is_in_inbox:
                return
            self.is_in_inbox = True
            self._inbox.leases.append(self)
            if self.slot is None:
                self._inbox.wake()
            else:  # another message may be waiting for this one's slot
                self._inbox.hurry()
        else:
            self._inbox.messages.append(message)
            self._inbox.hurry()

    def collect(self) -> list[int]:
        """Remove and return the offsets that were acknowledged since the last call, with `shift` added."""
        # Threads may acknowledge meanwhile. The flag is cleared first, so that an offset which the copy
        # misses queues the lease again. For the same reason, only the copied offsets are removed.
        self.is_in_inbox = False
        offsets = self._acknowledged[:]
        del self._acknowledged[: len(offsets)]
        if self.shift:
            return [offset + self.shift for offset in offsets]
        return offsets

    def receipt(self, message: Message[Any, Any]) -> Receipt:
        """Return the receipt with which any client can settle the message."""
        key = self.partition.key
        offset = message.offset + self.shift
        return Receipt(self._inbox.group, self.partition.topic_id, key.partition, offset, self.ticket)

    def settled(self, message: Message[Any, Any]) -> Awaitable[None]:
        """Return an awaitable that completes when the message's outcome is durable, or raises LeaseLost."""
        offset = message.offset + self.shift
        waiting = None
        if self._waiting is not None and offset in self._waiting:
            waiting, _ = self._waiting[offset]
        if waiting is None or waiting.cancelled():  # a future is cancelled with the task that awaits it
            waiting = self._inbox.loop.new_future()
            if self._lost is not None and offset in self._lost:
                waiting.set_exception(LeaseLost(id=message.id))
            elif offset in self._durable:
                waiting.set_result(None)
            else:
                if self._waiting is None:
                    self._waiting = {}
                self._waiting[offset] = waiting, message
                self.partition.is_awaited = True
                self._inbox.hurry()
        done: Awaitable[None] = waiting
        return done

    def wait(self, message: Message[Any, Any], timeout: float | None) -> None:
        """Block this thread until the message's outcome is durable. Raises LeaseLost and TimeoutError."""
        self._inbox.loop.wait(lambda: self.settled(message), timeout)

    def answered(self, start: int, end: int, lost: Sequence[tuple[int, int]] = ()) -> None:
        """Note that the outcomes from `start` up to `end` are durable, except for the ranges in `lost`."""
        self.left -= end - start
        self._durable.add(start, end)
        for lost_start, lost_end in lost:
            if self._lost is None:
                self._lost = OffsetSet()
            self._lost.add(lost_start, lost_end)
        if not self._waiting:
            return
        for offset in [offset for offset in self._waiting if start <= offset < end]:
            future, message = self._waiting.pop(offset)
            if future.done():
                continue
            if self._lost is not None and offset in self._lost:
                future.set_exception(LeaseLost(id=message.id))
            else:
                future.set_result(None)

    def drop(self) -> None:
        """Mark all unsettled messages as lost, because their topic was deleted."""
        for start, end in self.held:
            self.answered(start, end, [(start, end)])


class Outcome(NamedTuple):
    """One verdict for the consecutive messages from `start` up to `end` of a lease.

    The other fields are those of `Message`, and are equal for all these messages.
    """

    lease: Lease
    start: int
    end: int
    verdict: Verdict
    delay: float | None = None
    reason: str = ""
    is_unstarted: bool = False
    limit: Limit | None = None
