"""Finds the scheduled messages that are due, and starts the writers that produce them.

Each target has its own `TargetWriter`, so that a target that cannot accept its messages blocks no other.

Each coordinator in `schedules.coordinator` runs one `Dispatcher`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from millpond_broker.coordinators.internal_producer import InternalProducer
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.schedules.due_index import Entry, due_ms_of, target_of
from millpond_broker.core.schedules.machine import Batch, Target
from millpond_broker.core.schedules.messages import Message
from millpond_broker.schedules.log import ScheduledLog
from millpond_broker.schedules.target_writer import TOGETHER_MESSAGES, TargetWriter
from millpond_broker.schedules.throttle import BacklogThrottle
from millpond_broker.system import Clock

TICK_MS: Final = 100
"""Messages are produced at multiples of this time, so that all coordinators send theirs together."""
POLL_SECONDS_MAX: Final = 1.0
"""The longest time between two readings of the clock, which may jump."""
MARK_DUE_MESSAGES: Final = 2000
"""How many messages are marked as due in one step: a few milliseconds' work."""


class Dispatcher:
    """Dispatches the messages of one coordinator. `run` is its task, and starts when the state is loaded."""

    def __init__(
        self,
        log: ScheduledLog,
        *,
        clock: Clock,
        image: Callable[[], MetadataImage],
        internal_producer: InternalProducer,
        new_producer_id: Callable[[], Awaitable[int]],
        throttle: BacklogThrottle,
    ) -> None:
        """`throttle`: shared by this broker's coordinators."""
        self._log = log
        self._clock = clock
        self._image = image
        self._internal_producer = internal_producer
        self._new_producer_id = new_producer_id
        self._throttle = throttle
        throttle.join(log.messages.pending)
        self._writers: dict[int, TargetWriter] = {}
        self._next_check_ms = 0
        self._is_sooner = asyncio.Event()
        self._is_urgent = False

    def wake_if_sooner(self, due_ms: int) -> None:
        """Note a new message, and wake up if it is due before the next check."""
        if due_ms < self._next_check_ms:
            self._is_sooner.set()

    def check_now(self) -> None:
        """Start the writers without waiting for the next tick, since a hold has begun or ended."""
        self._is_urgent = True
        self._is_sooner.set()

    def reason(self, entry: Entry, message: Message) -> str:
        """Return why a due message has not been produced; empty if it is not due or nothing is wrong."""
        if due_ms_of(entry.when) > self._clock.now_ms():
            return ""
        role = self._image().role
        if not role.is_primary:
            return f"this cluster is {role.name}, and sends no scheduled message"
        writer = self._writers.get(target_of(entry.when))
        return "" if writer is None else writer.reason(entry, message)

    def unsent(self) -> Iterator[Batch]:
        """Yield the open batches that are not known to be in their topics. Their messages are no longer
        pending.
        """
        messages = self._log.messages
        for place, batch in messages.batches.items():
            writer = self._writers.get(messages.target_number(place))
            if writer is None or not writer.has_sent(place):
                yield batch

    async def run(self) -> None:
        """Start a writer for each target with due messages, until cancelled."""
        messages = self._log.messages
        tidied_at = float("-inf")
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._collect_due()
                self._is_urgent = False
                # Any other cluster than a primary only finishes the batches that are open (rule M1).
                may_fire = self._image().role.is_primary and not self._log.holds.is_held
                # Once in POLL_SECONDS_MAX, writers also do what can wait: they close the batches that have
                # arrived, and retry the keys that had no room.
                is_idle = self._clock.monotonic() - tidied_at >= POLL_SECONDS_MAX
                tidied_at = self._clock.monotonic() if is_idle else tidied_at
                for each in self._writers.values() if is_idle else ():
                    each.retry_keys_without_room()
                closes_batches = is_idle or not may_fire
                targets = (
                    [messages.target_number(place) for place in messages.batches] if closes_batches else []
                )
                if may_fire:
                    targets += messages.pending.targets()
                for target in dict.fromkeys(targets):
                    writer = self._writers.get(target)
                    if writer is None:
                        writer = self._writers[target] = self._new_writer(messages.targets[target], target)
                    if not writer.is_running:
                        writer.is_running = True
                        tasks.create_task(writer.run(is_idle=closes_batches), name=f"target {target}")
                await self._wait_for_next_check()

    async def _collect_due(self) -> None:
        """Mark all messages whose time has come as due. Beyond the first few, this takes the throttle's lock
        for each step.
        """
        pending = self._log.messages.pending
        total = 0
        while found := pending.mark_due(self._clock.now_ms(), TOGETHER_MESSAGES):
            total += found
            while found and total > TOGETHER_MESSAGES:
                async with self._throttle.lock:
                    found = pending.mark_due(self._clock.now_ms(), MARK_DUE_MESSAGES)
                    await asyncio.sleep(0)

    def _new_writer(self, target: Target, number: int) -> TargetWriter:
        return TargetWriter(
            self._log,
            target,
            number,
            clock=self._clock,
            image=self._image,
            internal_producer=self._internal_producer,
            new_producer_id=self._new_producer_id,
            throttle=self._throttle,
            wake=self.wake_if_sooner,
        )

    async def _wait_for_next_check(self) -> None:
        """Wait for the next tick at which a message is due, but only about POLL_SECONDS_MAX at most."""
        while not self._is_urgent:
            now_ms = self._clock.now_ms()
            first = self._log.messages.pending.later.first()
            latest_ms = now_ms + int(POLL_SECONDS_MAX * 1000)
            due_ms = latest_ms if first is None else min(latest_ms, max(now_ms + 1, due_ms_of(first)))
            self._next_check_ms = -(-due_ms // TICK_MS) * TICK_MS
            self._is_sooner.clear()
            try:
                async with asyncio.timeout((self._next_check_ms - now_ms) / 1000):
                    await self._is_sooner.wait()
            except TimeoutError:
                return
