"""Stores the changes of one lease table at the group's coordinator, and answers their callers (rule Q1).

Steps are numbered, and are stored one at a time. A step is repeated, with the same number, until its outcome
is known. No caller is answered before its step is stored. Each `dispatcher` has one `StepWriter`, and runs
its task.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import InvalidRequest, MillpondError, NotLeader
from millpond.wire.jobs import is_queue_of_app
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.queues.holders import HoldersChange
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.machine import Granted, Key, StoreProgress
from millpond_broker.core.queues.messages import Answer, Request
from millpond_broker.core.queues.pending_changes import Death
from millpond_broker.core.queues.progress import Change
from millpond_broker.observe.logs import event
from millpond_broker.queues.counters import QueueCounters
from millpond_broker.queues.flush_timer import (
    AWAITED_MS,
    BUSY_MESSAGES,
    BUSY_MS,
    NEEDED_MS,
    TRICKLE_MESSAGES,
    UNHURRIED_MS,
    FlushTimer,
)
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

_log: Final = logging.getLogger("millpond_broker.queues.dispatcher")
"""Logs name their logger, and to operators these are events of the dispatcher."""

STORE_BACKOFF: Final = Backoff.fixed(0.1)
"""The pause after the coordinator did not store a change."""

Ask = Callable[[Request], Awaitable[Answer]]
"""Sends a request to the coordinator of its group, and returns the reply."""


class StepWriter:
    """Stores the steps of one group and partition. `run` is its task."""

    def __init__(
        self,
        key: Key,
        partition: Partition,
        ask: Ask,
        clock: Clock,
        *,
        weight: int,
        counters: QueueCounters,
        is_leading: Callable[[], bool],
        on_stored: Callable[[], None],
        on_deaths: Callable[[Sequence[Death]], None],
        on_refused: Callable[[], None],
    ) -> None:
        """Create the writer; `begin` has to come before `run`.

        `weight`: that of the partition's priority, for its claims of slots.
        `level`: returns the cluster's feature level.
        `is_leading`: returns whether to go on.
        `on_stored`: called after each step.
        `on_deaths`: called with the messages whose final failure a step has stored.
        `on_refused`: called if the coordinator's state is no longer the one that was loaded.
        """
        self._key = key
        self._partition = partition
        self._ask = ask
        self._clock = clock
        self._weight = weight
        self._counters = counters
        self._is_leading = is_leading
        self._on_stored = on_stored
        self._on_deaths = on_deaths
        self._on_refused = on_refused
        self._flush_timer: Final = FlushTimer(clock, has_stored_jobs=is_queue_of_app(partition.name.topic))
        self._counts_attempts = not is_queue_of_app(partition.name.topic.removesuffix(DEAD_LETTERS))
        """The attempts of jobs are counted by task instead."""
        self._has_changes = asyncio.Event()
        self._load = 0
        """The number of the load that the steps build on."""
        self._step = 0
        """The number of the last step that was begun."""
        self._granted = Granted(())
        """The slots that the last stored step has got."""

    def begin(self, load: int) -> None:
        """Note the number that the coordinator has given to the load of the table."""
        self._load = load

    def store_soon(self, table: LeaseTable) -> None:
        """Have the table's changes stored. The more depends on them, the sooner."""
        self._has_changes.set()
        if table.is_urgent or table.does_step_free_records:
            self._flush_timer.hurry(AWAITED_MS)
        elif table.may_step_hold_up_others:
            self._flush_timer.hurry(NEEDED_MS)
        elif table.settings.depth is not None:  # a stored outcome makes room for a send (rule Q13)
            self._flush_timer.hurry(UNHURRIED_MS)

    def hurry(self, interval_ms: int) -> None:
        """Store the next step sooner; see `FlushTimer.hurry`."""
        self._flush_timer.hurry(interval_ms)

    async def run(self, table: LeaseTable) -> None:
        """Store the table's changes in steps, until the leadership ends or this is cancelled."""
        settled_before = self._counters.settled
        while self._is_leading():
            await self._has_changes.wait()
            self._has_changes.clear()
            settled_in_last_step = self._counters.settled - settled_before
            settled_before = self._counters.settled
            await self._wait_until_due(table, settled_in_last_step)
            change = table.next_change()
            if change is None:
                continue
            if await self._store_step(change, table.next_holders_change()):
                self._apply_stored(table, change)

    async def _wait_until_due(self, table: LeaseTable, settled_in_last_step: int) -> None:
        """Wait for more changes to gather, unless leasing is blocked meanwhile."""
        if settled_in_last_step >= BUSY_MESSAGES:
            self._flush_timer.hurry(BUSY_MS)
        if table.is_urgent:
            return
        was_small = 0 < settled_in_last_step < TRICKLE_MESSAGES
        # A step that may free a slot does not trickle, since other partitions may wait for the slot.
        await self._flush_timer.wait(is_small=was_small and not table.progress.slots)

    async def _store_step(self, change: Change, holders: HoldersChange | None) -> bool:
        """Store one step. Return False if the coordinator's state is no longer the one that was loaded, or
        the leadership has ended.
        """
        group, topic_id, _ = self._key
        self._step += 1
        request = StoreProgress(self._key, self._load, self._step, change, self._weight, holders)
        while self._is_leading():
            try:
                reply = await self._ask(request)
            except NotLeader as error:
                if error.topic == topic_id:  # a later leader of this partition has loaded the state
                    self._on_refused()
                    return False
                # Otherwise it is the coordinator that has moved.
            except InvalidRequest as error:  # the coordinator's log has lost earlier steps (rule Q1)
                log_name = str(self._partition.name)
                event(_log, logging.WARNING, "queue_state_lost", group=group, log=log_name, error=str(error))
                self._on_refused()
                return False
            except (MillpondError, TimeoutError) as error:
                log_name = str(self._partition.name)
                event(_log, logging.DEBUG, "delivery_not_stored", log=log_name, error=repr(error))
            else:
                self._granted = reply if isinstance(reply, Granted) else Granted(())
                return True
            await asyncio.sleep(STORE_BACKOFF.fixed_s)
        return False

    def _apply_stored(self, table: LeaseTable, change: Change) -> None:
        """Apply the step that was just stored to the table, count it, and send its answers."""
        self._counters.count(change, table.changes.rejected_in_flight)
        done, failed, reason = table.outcomes.take_counts()
        if (done or failed) and self._counts_attempts:
            self._counters.attempts.add(self._clock.now_ms(), done, failed, reason)
        deaths = table.stored(self._clock.monotonic(), self._clock.now_ms(), *self._granted)
        if deaths:
            self._counters.count_deaths(deaths)
            self._on_deaths(deaths)
        answer: Any
        for answer in table.changes.pop_answers():
            # In a broker, each caller is a subscription and its own number for the request. It gets the
            # answer with only that number, which is built directly because `_replace` is slow.
            subscription, number = answer.caller
            subscription.settled(type(answer)(number, *answer[1:]))
        self._on_stored()
