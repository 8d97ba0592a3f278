"""A *source*: one worker of the cluster, which a session pool's subscribers of one queue and group share.

With one worker for each client, every client would have its own connections. So the gateway is one worker of
the group, and its clients take turns.

In a queue with an order, a message with a key goes to the subscriber that owns the key (`key_owners`). While
that subscriber has no room, the message is *reserved* for it. If messages wait too long, or too many wait,
the owner is marked as *busy*, and other subscribers stand in until it has room again.

`subscribers` opens and closes the sources.

Reserved messages may begin together, and so exceed the queue's `rate`. They also keep their keys from
another gateway's idle workers. The order `none` avoids both.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

import millpond
from millpond.errors import MillpondError
from millpond.worker import Message
from millpond_gateway.mqtt.queues.key_owners import KeyOwners
from millpond_gateway.mqtt.queues.making import Order
from millpond_gateway.shared.cluster import Cluster

WAIT_SECONDS: Final = 3600.0
"""How long one poll for messages waits."""
CLOSE_SECONDS: Final = 10.0
ASK_SECONDS: Final = 1.0
"""How long a look-up of the queue's lease may take."""
LEASE_KNOWN_SECONDS: Final = 5.0
"""How long the result of that look-up is used."""
SHARE_MAX: Final = 16
"""The most messages that a subscriber gets from one poll, and so the most that wait for its socket."""
COUNTED_MAX: Final = 16
"""A poll asks for as many messages as the first COUNTED_MAX waiting subscribers have room for, and for one
message for each further subscriber.
"""
POLL_MAX: Final = 500
"""The most messages of one poll. It is limited because all of them are sent before other tasks can run."""
RESERVED_MAX: Final = 500
RESERVED_BYTES_MAX: Final = 16 << 20
"""The limits for reserved messages. When either is reached while another subscriber has room, the subscriber
with the most reserved messages is marked as busy.
"""
RESERVED_SECONDS: Final = 2.0
"""A subscriber is marked as busy when a reserved message has waited this long for it."""
PUT_BACK_SECONDS: Final = 3.0
"""Messages that no subscriber has had room for in this time are put back, and come again with a later poll.

Otherwise they would keep their partition from moving to another gateway, for which a broker allows five
seconds. A job that begins at the end of this wait can still miss those five seconds, and the broker then
tries the move again later.
"""

Start = Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]]
"""Starts a background task, given its coroutine and its name."""


class SourceSubscriber(Protocol):
    """A subscriber, as its source sees it."""

    @property
    def room(self) -> int:
        """How many more messages the subscriber can take now, up to SHARE_MAX."""
        ...

    def hold(self, message: Message[Any, Any]) -> None:
        """Take over a message, to settle or release it."""
        ...

    def send_held(self) -> bool:
        """Send the messages from `hold` to the client, as far as possible without waiting. Returns whether
        the subscriber has sent them all and has room for more.
        """
        ...


class SourceKey(NamedTuple):
    """Identifies a source of messages: a topic and a group."""

    topic: str
    group: str
    is_dead: bool = False
    """Whether the messages are the topic's dead letters."""


class _Reserved:
    """Messages that wait until the subscribers that own their keys have room. Messages under the owner None
    may go to any subscriber.
    """

    def __init__(self) -> None:
        self._messages: dict[SourceSubscriber | None, deque[tuple[float, Message[Any, Any]]]] = {}
        """For each owner that has any: the messages, each with the time since which it waits."""
        self._count = 0
        self._size_bytes = 0

    def __contains__(self, owner: SourceSubscriber | None) -> bool:
        return owner in self._messages

    @property
    def is_full(self) -> bool:
        return self._count >= RESERVED_MAX or self._size_bytes >= RESERVED_BYTES_MAX

    @property
    def owners(self) -> list[SourceSubscriber | None]:
        return list(self._messages)

    def count_of(self, owner: SourceSubscriber | None) -> int:
        return len(self._messages[owner])

    def waits_since(self, owner: SourceSubscriber | None) -> float:
        return min(since for since, _ in self._messages[owner])

    def add(self, subscriber: SourceSubscriber, message: Message[Any, Any], now: float) -> None:
        self._messages.setdefault(subscriber, deque()).append((now, message))
        self._count += 1
        self._size_bytes += len(message.value or b"")

    def pop(self, owner: SourceSubscriber | None) -> Message[Any, Any]:
        """Remove an owner's first message. There must be one."""
        _, message = self._messages[owner].popleft()
        if not self._messages[owner]:
            del self._messages[owner]
        self._count -= 1
        self._size_bytes -= len(message.value or b"")
        return message

    def open_to_all(self, subscriber: SourceSubscriber) -> None:
        """Make the messages that are reserved for this subscriber available to any subscriber."""
        self._messages.setdefault(None, deque()).extend(self._messages.pop(subscriber))

    def put_back(self, owner: SourceSubscriber | None) -> None:
        """Put back all messages of an owner. They come again together, and so keep their order."""
        while owner in self:
            self.pop(owner).put_back()


class Source:
    """The worker that a session pool's subscribers of one queue and group share. It opens on first use."""

    def __init__(
        self,
        cluster: Cluster,
        place: SourceKey,
        prepare: Callable[[SourceKey], Awaitable[Order]],
        start: Start,
    ) -> None:
        """`prepare` creates the queue if necessary, and returns its order. `start` runs a task."""
        self.place: Final = place
        self._cluster = cluster
        self._prepare = prepare
        self._worker: millpond.Worker[bytes, bytes] | None = None
        self._opening = asyncio.Lock()
        self._start = start
        self._polling: asyncio.Task[None] | None = None
        self._waiting: OrderedDict[SourceSubscriber, asyncio.Future[None]] = OrderedDict()
        """The subscribers that wait for messages. The first has the next turn."""
        self._is_wanted = asyncio.Event()
        """Wakes `_poll`: set when a subscriber begins to wait, or reserved messages have gone."""
        self._has_order = False
        self._owners = KeyOwners[SourceSubscriber]()
        self._reserved = _Reserved()
        self.users = 0
        """The number of subscriptions. The worker closes when the last one ends."""
        self.lease_s = math.inf
        """The queue's lease, as `read_lease` has last found it. Infinite if unknown, or for dead letters."""
        self._lease_read_at = -math.inf

    async def open(self) -> None:
        """Start the worker, unless it has started already. Raises MillpondError."""
        async with self._opening:
            if self._worker is None:
                self._has_order = await self._prepare(self.place) != "none"
                client = await self._cluster.client()
                self._worker = await client.worker(
                    self.place.topic,
                    group=self.place.group,
                    keyless_order=False,
                    dead_letters=self.place.is_dead,
                )

    async def read_lease(self, now: float) -> None:
        """Look up the duration of the queue's lease, unless that was done a moment ago. It is looked up again
        and again because any tool may change it.
        """
        if now < self._lease_read_at + LEASE_KNOWN_SECONDS or self.place.is_dead:
            return
        self._lease_read_at = now
        with suppress(MillpondError):  # on an error, the last known lease stays
            admin = (await self._cluster.client()).admin
            for found in await admin.list_queues(self.place.topic, timeout=ASK_SECONDS):
                if found.group == self.place.group:
                    self.lease_s = found.settings.lease

    def join(self, subscriber: SourceSubscriber, client_id: str) -> None:
        """Give a subscriber its share of the keys."""
        self._owners.add(subscriber, client_id)
        self._put_back_reserved()

    def leave(self, subscriber: SourceSubscriber) -> None:
        """Give a subscriber's keys to the others."""
        self._owners.remove(subscriber)
        self._put_back_reserved()

    def set_hanging(self, subscriber: SourceSubscriber, *, is_hanging: bool) -> None:
        """Give the keys of a subscriber that seems to hang to the others, or give them back."""
        self._owners.set_resting(subscriber, is_resting=is_hanging)
        self._put_back_reserved()

    def set_failing(self, subscriber: SourceSubscriber, *, is_failing: bool) -> None:
        """Mark a subscriber that seems broken, or remove the mark. A failing subscriber gets no retries, and
        no messages of busy subscribers.
        """
        self._owners.set_failing(subscriber, is_failing=is_failing)

    def _put_back_reserved(self) -> None:
        """Put back all reserved messages, so that they are dealt anew after the owners of keys
        have changed.
        """
        for owner in self._reserved.owners:
            self._reserved.put_back(owner)
            self._is_wanted.set()

    def end_long_waits(self, now: float) -> None:
        """Find other subscribers for the messages that have waited too long for their owners. Put back the
        messages for which no subscriber has had room.
        """
        for owner in self._reserved.owners:
            if owner is None or owner not in self._reserved:
                continue
            if now - self._reserved.waits_since(owner) >= RESERVED_SECONDS:
                self._rest_until_room(owner)
        if None in self._reserved and now - self._reserved.waits_since(None) >= PUT_BACK_SECONDS:
            self._reserved.put_back(None)
            self._is_wanted.set()

    def _rest_until_room(self, busy: SourceSubscriber) -> None:
        """Mark a subscriber as busy, which gives its keys to the others until it has room again.

        Its reserved messages go to whichever subscriber has room first. They are not put back, because they
        would then count against the queue's rate a second time.
        """
        self._owners.set_busy(busy, is_busy=True)
        self._reserved.open_to_all(busy)
        for subscriber, turn in list(self._waiting.items()):
            if not turn.done() and self._hand_over_reserved(subscriber):
                del self._waiting[subscriber]
                turn.set_result(None)

    async def wait_for_turn(self, subscriber: SourceSubscriber) -> None:
        """Let a subscriber that has room take part in the turns, in which the source calls its `hold` and
        `send_held`. Returns when the subscriber has no room left, or holds messages that it still has to
        send. Raises MillpondError.
        """
        self._owners.set_busy(subscriber, is_busy=False)
        if self._hand_over_reserved(subscriber):
            return
        if self._polling is None or self._polling.done():
            self._polling = self._start(self._poll(), "mqtt-source")
        turn = self._waiting[subscriber] = asyncio.get_running_loop().create_future()
        self._is_wanted.set()
        try:
            await turn
        finally:
            self._waiting.pop(subscriber, None)

    def _hand_over_reserved(self, subscriber: SourceSubscriber) -> bool:
        """Let a subscriber hold the messages that have waited for room. Returns whether it got any."""
        has_got_any = False
        may_stand_in = self._owners.may_stand_in(subscriber)
        while (
            subscriber in self._reserved or (may_stand_in and None in self._reserved)
        ) and subscriber.room > 0:
            message = self._reserved.pop(subscriber if subscriber in self._reserved else None)
            self._is_wanted.set()
            if message.is_cancelled or not message.may_begin:
                message.put_back()
            elif message.expires_at is not None and message.expires_at <= asyncio.get_running_loop().time():
                message.expire()
            else:
                subscriber.hold(message)
                has_got_any = True
        return has_got_any

    async def _poll(self) -> None:
        """Poll for all waiting subscribers at once, until cancelled. A poll takes no more messages than those
        subscribers have room for.
        """
        assert self._worker is not None, "it is open"
        waiting = self._waiting
        while True:
            while not waiting or self._reserved.is_full:
                self._is_wanted.clear()
                if waiting:  # the reserve is full, which must not hold up subscribers that have room
                    fullest = max(self._reserved.owners, key=self._reserved.count_of)
                    if fullest is not None:
                        self._rest_until_room(fullest)
                await self._is_wanted.wait()
            wanted = len(waiting) + sum(
                [max(0, subscriber.room - 1) for subscriber in islice(waiting, COUNTED_MAX)]
            )
            try:
                self._deal(deque(await self._worker.poll(min(wanted, POLL_MAX), WAIT_SECONDS)))
            except MillpondError as error:
                while waiting:
                    if not (turn := waiting.popitem()[1]).done():
                        turn.set_exception(error)

    def _deal(self, messages: deque[Message[Any, Any]]) -> None:
        """Deal the messages of one poll to the waiting subscribers, as far as these have room.

        A message with an owner goes to that owner. The other messages go round, one to each subscriber in
        turn. A subscriber that can send all its messages at once and wants more goes straight back into
        `_waiting`. So its task need not wake up, and the next messages need not wait for that task.
        """
        turns: dict[SourceSubscriber, asyncio.Future[None]] = {}
        if self._has_order:
            messages = self._deal_by_key(messages, turns)
        served = deque(turns)
        while messages and (self._waiting or served):
            if self._waiting:
                subscriber, turn = self._waiting.popitem(last=False)
                if turn.cancelled():
                    continue
                turns[subscriber] = turn
            else:
                subscriber = served.popleft()
            if subscriber.room > 0:
                subscriber.hold(messages.popleft())
                served.append(subscriber)
                turns[subscriber] = turns.pop(subscriber)  # it is also last in line for the next poll
        for subscriber, turn in turns.items():
            if subscriber.send_held() and subscriber not in self._reserved:
                self._waiting[subscriber] = turn
            elif not turn.done():
                turn.set_result(None)
        for message in messages:  # the subscribers that these were polled for have left meanwhile
            message.put_back()

    def _deal_by_key(
        self, messages: Iterable[Message[Any, Any]], turns: dict[SourceSubscriber, asyncio.Future[None]]
    ) -> deque[Message[Any, Any]]:
        """Give each message with a key to the key's owner, or reserve it if the owner has no room. Owners
        that were waiting move from `_waiting` to `turns`. Returns the messages that have no owner.
        """
        others: deque[Message[Any, Any]] = deque()
        for message in messages:
            owner = None if message.key is None else self._owners.owner_of(message.key, message.attempt - 1)
            if owner is None:
                others.append(message)
                continue
            turn = self._waiting.pop(owner, None)
            if turn is not None and not turn.cancelled():
                turns[owner] = turn
            if owner in turns and owner.room > 0:
                owner.hold(message)
            else:
                self._reserved.add(owner, message, asyncio.get_running_loop().time())
        return others

    async def close(self) -> None:
        """Close the worker: release its unsettled messages, and wait until all outcomes are durable."""
        if self._polling is not None:
            self._polling.cancel()
        if self._worker is not None:
            assert not self.users, "nobody takes messages from it"
            await self._worker.close(CLOSE_SECONDS)
