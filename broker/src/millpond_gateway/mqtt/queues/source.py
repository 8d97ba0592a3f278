"""A worker of the cluster that clients of one gateway share.

With one worker for each client, every client would have its own connections, and a queue with order by key
would keep no more clients busy than it has partitions. So the gateway is one worker of the group, and any of
its clients gets the next message that may begin.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

import millpond
from millpond.errors import MillpondError
from millpond.worker import Message
from millpond_gateway.mqtt.queues.making import Order
from millpond_gateway.shared.cluster import Cluster

WAIT_SECONDS: Final = 3600.0
"""How long one poll for messages waits."""
CLOSE_SECONDS: Final = 10.0
ASK_SECONDS: Final = 1.0
LEASE_KNOWN_SECONDS: Final = 5.0
SHARE_MAX: Final = 16
"""The most messages that a subscriber gets from one poll, and so the most that wait for its socket."""
COUNTED_MAX: Final = 16
"""A poll asks for a whole share for this many subscribers, and for one message for each further one."""
POLL_MAX: Final = 500
"""The most messages of one poll. They are sent before other tasks run."""

Start = Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]]


class Taker(Protocol):
    """A subscriber, as its source sees it."""

    @property
    def room(self) -> int:
        """How many more messages it takes now, up to SHARE_MAX."""
        ...

    def hold(self, message: Message[Any, Any]) -> None:
        """Take over a message, to settle or release it."""
        ...

    def send_held(self) -> bool:
        """Send what it has taken over, as far as that needs no wait. Returns whether it wants more now."""
        ...


class SourceKey(NamedTuple):
    """Identifies a source of messages: a topic and a group."""

    topic: str
    group: str
    is_dead: bool = False
    """Whether the messages are the topic's dead letters."""


class Source:
    """The worker that a hub's subscribers of one queue and group share. It opens on first use."""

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
        self._waiting: OrderedDict[Taker, asyncio.Future[None]] = OrderedDict()
        """The subscribers that wait for messages. The first has the next turn."""
        self._is_wanted = asyncio.Event()
        self.users = 0
        """The number of subscriptions. The worker closes when the last one ends."""
        self.lease_s = math.inf
        """The queue's lease, as `read_lease` has last found it. Infinite if unknown, or for dead letters."""
        self._lease_read_at = -math.inf

    async def open(self) -> None:
        """Start the worker, unless it has started already. Raises MillpondError."""
        async with self._opening:
            if self._worker is None:
                order = await self._prepare(self.place)
                client = await self._cluster.client()
                self._worker = await client.worker(
                    self.place.topic,
                    group=self.place.group,
                    order=order,
                    keyless_order=False,
                    dead_letters=self.place.is_dead,
                )

    async def read_lease(self, now: float) -> None:
        """Look up the queue's lease, unless that was done a moment ago. Any tool may have changed it."""
        if now < self._lease_read_at + LEASE_KNOWN_SECONDS or self.place.is_dead:
            return
        self._lease_read_at = now
        with suppress(MillpondError):  # the last one stays
            admin = (await self._cluster.client()).admin
            for found in await admin.list_queues(self.place.topic, timeout=ASK_SECONDS):
                if found.group == self.place.group:
                    self.lease_s = found.settings.lease

    async def wait_for_turn(self, taker: Taker) -> None:
        """Give a subscriber that has room its turns to `hold` messages, until it has no room left or holds
        some that it could not send at once. Raises MillpondError.
        """
        if self._polling is None or self._polling.done():
            self._polling = self._start(self._poll(), "mqtt-source")
        turn = self._waiting[taker] = asyncio.get_running_loop().create_future()
        self._is_wanted.set()
        try:
            await turn
        finally:
            self._waiting.pop(taker, None)

    async def _poll(self) -> None:
        """Poll for all waiting subscribers at once. Only what they have room for is taken."""
        assert self._worker is not None, "it is open"
        waiting = self._waiting
        while True:
            while not waiting:
                self._is_wanted.clear()
                await self._is_wanted.wait()
            wanted = len(waiting) + sum([max(0, taker.room - 1) for taker in islice(waiting, COUNTED_MAX)])
            try:
                self._deal(deque(await self._worker.poll(min(wanted, POLL_MAX), WAIT_SECONDS)))
            except MillpondError as error:
                while waiting:
                    if not (turn := waiting.popitem()[1]).done():
                        turn.set_exception(error)

    def _deal(self, messages: deque[Message[Any, Any]]) -> None:
        """Give the waiting subscribers one message each in turn, while they have room. One that sends them
        all and wants more queues up again, which spares the messages a wait for its task.
        """
        served: deque[Taker] = deque()
        turns: dict[Taker, asyncio.Future[None]] = {}
        while messages and (self._waiting or served):
            if self._waiting:
                taker, turn = self._waiting.popitem(last=False)
                if turn.cancelled():
                    continue
                turns[taker] = turn
            else:
                taker = served.popleft()
            if taker.room > 0:
                taker.hold(messages.popleft())
                served.append(taker)
        for taker, turn in turns.items():
            if taker.send_held():
                self._waiting[taker] = turn
            elif not turn.done():
                turn.set_result(None)
        for message in messages:  # their subscribers have left during the poll
            message.put_back()

    async def close(self) -> None:
        """Close the worker: release its unsettled messages, and wait until all outcomes are durable."""
        if self._polling is not None:
            self._polling.cancel()
        if self._worker is not None:
            assert not self.users, "nobody takes messages from it"
            await self._worker.close(CLOSE_SECONDS)
